# The documentation site: mkdocs build --strict --config-file ops/mkdocs.yml
site_name: reward-cluster
site_description: A distributed reward-model service for RL trainers, on Ray Serve
docs_dir: docs
site_dir: ../out/site
use_directory_urls: false   # the built pages can be opened as files

theme:
  name: material
  font: false               # no external fonts; only the Mermaid diagram loads a script from a CDN
  features: [navigation.sections, navigation.top, content.code.copy, toc.follow]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}

plugins: [search]

markdown_extensions:
  - tables
  - admonition
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

validation:
  links:
    anchors: warn
    unrecognized_links: warn

nav:
  - Manual:
      - Quick start: index.md
      - Trainers: trainers.md
      - verl: verl.md
      - TRL: trl.md
      - Clusters and Slurm: clusters.md
      - Composite rewards: rewards.md
      - Models: models.md
      - Serve: serving.md
      - Failed samples and outages: failures.md
      - Troubleshooting: troubleshooting.md
  - For looking up:
      - Glossary: glossary.md
      - Trainers and clients:
          - Other trainers: other-trainers.md
          - Clients: clients.md
          - Shared GPUs: shared-gpus.md
          - Watch a run: runs.md
      - Rewards:
          - Functions: functions.md
          - Judges: judges.md
          - Judge servers: judge-servers.md
          - Reward an agent: agents.md
          - Images and other media: media.md
      - Operation:
          - GPUs: gpus.md
          - Autoscaling: autoscaling.md
          - Deploy: deployment.md
          - Kubernetes: kubernetes.md
          - Monitoring: monitoring.md
          - Upgrading: upgrading.md
      - Files and training:
          - Files and evaluation: data.md
          - Training: training.md
      - Commands, settings and API:
          - Commands: commands.md
          - Settings: settings.md
          - Python API: api.md
          - HTTP API: reference/http.md
          - Examples: reference/examples.md
      - Specification:
          - Rules: reference/rules.md
          - Function calls: reference/function-calls.md
          - Judge formats: reference/judge-formats.md
          - Text from a policy: reference/policy-text.md
          - Chat templates: reference/templates.md
          - Reward heads: reference/heads.md
          - Checkpoints: reference/checkpoints.md
          - Numerics: reference/numerics.md
          - vLLM backend: reference/vllm.md
          - Blame and faults: reference/recoveries.md
          - Supported models: reference/supported-models.md
          - Files: reference/files.md
          - Evaluation: reference/evaluation.md
          - Recordings: reference/recordings.md
          - Training commands: reference/training-commands.md
      - Project:
          - What has been tested: tested.md
          - Benchmarks: benchmarks.md
          - Comparison: comparison.md
          - Architecture: architecture.md
          - Changelog: changelog.md
