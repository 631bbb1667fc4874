name: Bug report
description: Report a saga, a command or a page of the manual that does the wrong thing.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >-
        Report a vulnerability privately, as SECURITY.md describes.
        Remove credentials and personal data from the payloads and logs that you paste.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: reproduction
    attributes:
      label: How can we reproduce it?
      description: A short program with an embedded coordinator, or a test with `amends.testing`, helps most.
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Output
      description: Paste the traceback, the coordinator's log, and the output of `amends saga get SAGA_ID`.
      render: text
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: >-
        Paste the output of `python --version` and `pip show amends grpcio protobuf`.
        Add the coordinator's version if it differs from the SDK's.
      render: text
    validations:
      required: true
  - type: dropdown
    id: coordinator
    attributes:
      label: How does the coordinator run?
      options:
        - Embedded in the application
        - As one server
        - As several servers
        - In a rehearsal or a fault matrix
  - type: input
    id: databases
    attributes:
      label: Databases
      description: Name the ledger's database and, if a step has a barrier, the service's database and driver.
      placeholder: PostgreSQL 17 for the ledger, MySQL 8.4 with PyMySQL for the service
