# Configuration for `make site`. scripts/build_site.py collects the pages and sets docs_dir and site_dir.
site_name: Roost
site_description: Routes inference requests to the worker that already holds the model
theme:
  name: material
  font: false # load no external fonts
  icon: {logo: material/bird}
  features: [content.code.copy, navigation.indexes, navigation.sections, navigation.top, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: teal, toggle: {icon: material/weather-night, name: Dark}}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: teal, toggle: {icon: material/weather-sunny, name: Light}}
plugins: [search]
use_directory_urls: false # pages also open from disk; only search needs a server
markdown_extensions:
  - admonition
  - sane_lists # keeps the numbers of a list that continues after a heading
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight
  - pymdownx.superfences
validation:
  links: {anchors: warn, unrecognized_links: warn}
nav:
  - Roost: README.md
  - Manual: docs/README.md
  - Start:
      - Install: docs/start/install.md
      - First request: docs/start/first-request.md
  - Deploy:
      - One machine: docs/deploy/one-machine.md
      - Docker Compose: docs/deploy/compose.md
      - Several machines: docs/deploy/machines.md
      - Kubernetes: docs/deploy/kubernetes.md
  - Call:
      - gRPC: docs/call/grpc.md
      - OpenAI's API: docs/call/http.md
      - Coding agents: docs/call/agents.md
      - Batches: docs/call/batches.md
      - Proxies: docs/call/proxies.md
  - Models:
      - Add and change: docs/models/add.md
      - From Ollama, LM Studio or llama-swap: docs/models/moving.md
      - Memory and context: docs/models/memory.md
      - GPUs: docs/models/gpus.md
      - vLLM and SGLang: docs/models/vllm.md
      - Other servers: docs/models/servers.md
      - LoRA adapters: docs/models/adapters.md
      - Files: docs/models/files.md
  - Operate:
      - Keys and usage: docs/operate/keys.md
      - Security: docs/operate/security.md
      - Monitoring: docs/operate/monitoring.md
      - Alerts and remedies: docs/operate/alerts.md
      - Slow requests: docs/operate/slow-requests.md
      - Restarts: docs/operate/restarts.md
      - The database: docs/operate/database.md
      - Upgrading: docs/operate/upgrading.md
  - Concepts:
      - Overview: docs/concepts/overview.md
      - Scheduling: docs/concepts/scheduling.md
      - Conversations: docs/concepts/conversations.md
      - Failover: docs/concepts/failover.md
      - Central or gossip: docs/concepts/modes.md
  - Reference:
      - Commands: docs/reference/commands.md
      - Flags and variables: docs/reference/configuration.md
      - Compose: docs/reference/compose.md
      - Model settings: docs/reference/model-settings.md
      - Engine options: docs/reference/options.md
      - llama.cpp: docs/reference/llama-cpp.md
      - HTTP: docs/reference/http.md
      - gRPC: docs/reference/grpc.md
      - Triton and Envoy: docs/reference/integrations.md
      - Metrics: docs/reference/metrics.md
      - Limits: docs/reference/limits.md
      - Benchmarks: docs/reference/benchmarks.md
  - Internals:
      - Architecture: docs/internals/architecture.md
      - Scheduling rules: docs/internals/rules.md
      - Gossip: docs/internals/gossip.md
      - Simulator: docs/internals/simulator.md
      - Compatibility: docs/internals/compatibility.md
  - Changelog: CHANGELOG.md
  - Contributing: CONTRIBUTING.md
