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
  - Start:
      - Quick start: index.md
      - Glossary: glossary.md
  - Connect a trainer:
      - Trainers: trainers.md
      - verl: verl.md
      - TRL: trl.md
      - Other trainers: other-trainers.md
      - Clusters and Slurm: clusters.md
      - Clients: clients.md
      - Watch a run: runs.md
  - Design a reward:
      - Composite rewards: rewards.md
      - Functions: functions.md
      - Judges: judges.md
      - Judge servers: judge-servers.md
      - Reward an agent: agents.md
      - Images and other media: media.md
      - Models: models.md
  - Run a service:
      - Serve: serving.md
      - Shared GPUs: shared-gpus.md
      - GPUs and vLLM: gpus.md
      - Autoscaling: autoscaling.md
      - Deploy: deployment.md
      - Kubernetes: kubernetes.md
      - Monitoring: monitoring.md
      - Upgrading: upgrading.md
  - When it fails:
      - Troubleshooting: troubleshooting.md
      - Failed samples and outages: failures.md
  - Files and training:
      - Files and evaluation: data.md
      - Training: training.md
  - Specification:
      - HTTP API: reference/http.md
      - Rules: reference/rules.md
      - Judge formats: reference/judge-formats.md
      - Text from a policy: reference/policy-text.md
      - Chat templates: reference/templates.md
      - Reward heads: reference/heads.md
      - Checkpoints: reference/checkpoints.md
      - Numerics: reference/numerics.md
      - Supported models: reference/supported-models.md
      - Files: reference/files.md
      - Evaluation: reference/evaluation.md
      - Recordings: reference/recordings.md
      - Training commands: reference/training-commands.md
  - Generated:
      - Commands: commands.md
      - Settings: settings.md
      - Python API: api.md
      - Examples: reference/examples.md
  - Project:
      - What has been tested: tested.md
      - Benchmarks: benchmarks.md
      - Comparison: comparison.md
      - Architecture: architecture.md
      - Changelog: changelog.md
      - Corrected rewards: corrected-rewards.md
