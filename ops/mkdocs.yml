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
  - Guides:
      - Quick start: index.md
      - Trainers: trainers.md
      - Clusters and Slurm: clusters.md
      - Clients: clients.md
      - Serve: serving.md
      - Scale and deploy: deployment.md
      - Watch a run: runs.md
      - Composite rewards: rewards.md
      - Judges: judges.md
      - Reward an agent: agents.md
      - Images and other media: media.md
      - Models: models.md
      - Files and evaluation: data.md
      - Training: training.md
      - Errors: troubleshooting.md
      - Glossary: glossary.md
  - Interfaces:
      - Commands: commands.md
      - Settings: settings.md
      - Python API: api.md
      - HTTP API: reference/http.md
      - Scoring calls: reference/calls.md
      - Hooks: reference/hooks.md
      - verl: reference/verl.md
      - Error codes and faults: reference/errors.md
      - Metrics and alerts: reference/metrics.md
      - Examples: reference/examples.md
  - Service reference:
      - Service: reference/service.md
      - Autoscaling: reference/autoscaling.md
      - Deployment: reference/deployment.md
      - Runs and recordings: reference/runs.md
      - GPUs and vLLM: reference/backends.md
      - Environments and versions: reference/environments.md
  - Reward reference:
      - Composite reward settings: reference/rewards.md
      - Trainers' functions: reference/functions.md
      - Rules: reference/rules.md
      - Judge formats: reference/judges.md
      - Text from a policy: reference/policy-text.md
      - Files: reference/files.md
      - Training commands: reference/training.md
      - Evaluation: reference/evaluation.md
  - Model reference:
      - Supported models: supported-models.md
      - Checkpoints: reference/checkpoints.md
      - Chat templates: reference/templates.md
      - Reward heads: reference/heads.md
      - Numerics: reference/numerics.md
  - Project:
      - Benchmarks: benchmarks.md
      - Comparison: comparison.md
      - Architecture: architecture.md
      - Changelog: changelog.md
      - Corrected rewards: corrected-rewards.md
