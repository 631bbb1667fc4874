site_name: amends
site_description: A gRPC saga coordinator with a typed Python SDK
site_dir: build/docs
strict: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, toc.integrate]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: material/weather-night, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Switch to light mode}

extra_css:
  - assets/manual.css

hooks:
  - tools/mkdocs_hooks.py

extra:
  polyfills:
    # A page on disk cannot start the search's web worker. Without this copy, the browser would download the shim.
    - assets/vendor/iframe-worker-1.0.4/shim.js

plugins:
  - search:
      separator: '[\s\-]+|\.(?!\d)'  # also split at dots, so that "Saga" finds "amends.Saga"
  - offline  # so that links and search also work when the site is opened from disk
  - mkdocstrings:
      handlers:
        python:
          paths: [sdk, coordinator]
          options:
            preload_modules: [amends_coordinator]  # amends.testing re-exports two of its classes
            filters: public
            heading_level: 2
            merge_init_into_class: true
            separate_signature: true
            show_signature_annotations: true
            show_bases: false  # many are private
            show_overloads: false
            members_order: source
            group_by_category: false
            docstring_section_style: list  # a table does not fit on a phone
            line_length: 80
            show_root_heading: true
            show_source: false
            docstring_options:
              returns_multiple_items: false
              returns_named_value: false
              warn_missing_types: false  # the blocking methods that are assignments have no signature in the source

markdown_extensions:
  - toc:
      permalink: true
      toc_depth: 4
  - pymdownx.highlight:
      default_lang: python  # for the indented examples in docstrings
      pygments_lang_class: true  # manual.css wraps console output
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Start:
      - index.md
      - tutorial/first-saga.md
      - tutorial/steps.md
      - tutorial/saga-functions.md
      - tutorial/failures.md
      - tutorial/application.md
      - tutorial/webhooks-and-schedules.md
      - tutorial/testing.md
      - tutorial/production.md
      - tutorial/separate-coordinator.md
  - Sagas:
      - guides/function-waits.md
      - guides/function-failures.md
      - guides/defining-sagas.md
      - guides/long-steps.md
      - guides/child-sagas.md
      - guides/batches.md
      - guides/overlapping-sagas.md
      - guides/client-driven.md
      - guides/schedules.md
      - guides/changing-code.md
      - guides/testing.md
  - Services:
      - guides/barrier.md
      - guides/outbox.md
      - guides/http.md
      - guides/load.md
      - guides/participants.md
      - guides/existing-apis.md
      - guides/other-languages.md
      - guides/grpcurl.md
  - Integrations:
      - guides/clients.md
      - guides/django.md
      - guides/kafka.md
      - guides/mysql.md
      - guides/agents.md
      - guides/langgraph.md
  - Operate:
      - guides/deployment.md
      - guides/security.md
      - guides/inspecting.md
      - guides/dead-letters.md
      - guides/troubleshooting.md
      - guides/alerts.md
      - guides/tracing.md
      - guides/backup-and-restore.md
      - guides/upgrades.md
  - Concepts:
      - concepts/semantics.md
      - concepts/alternatives.md
      - concepts/glossary.md
  - Reference:
      - reference/compatibility.md
      - Python SDK:
          - All names: reference/sdk.md
          - reference/sdk/definitions.md
          - reference/sdk/saga-functions.md
          - reference/sdk/steps.md
          - reference/sdk/clients.md
          - reference/sdk/client-driven.md
          - reference/sdk/servers.md
          - reference/sdk/exceptions.md
          - reference/sdk/databases.md
          - reference/sdk/agents.md
          - reference/sdk/testing.md
      - reference/cli.md
      - reference/api.md
      - reference/definitions.md
      - reference/replay.md
      - reference/schedules.md
      - reference/warnings.md
      - reference/calls.md
      - reference/payloads.md
      - reference/settings.md
      - reference/limits.md
      - reference/code-changes.md
      - reference/ledger.md
      - reference/clusters.md
      - reference/access.md
      - reference/repairs.md
      - reference/telemetry.md
      - reference/participant-protocol.md
      - reference/barrier-protocol.md
      - reference/fault-matrix.md
      - reference/older-releases.md
  - Internals:
      - internals/design.md
      - internals/architecture.md
      - internals/invariants.md
      - internals/fault-testing.md
      - internals/performance.md
