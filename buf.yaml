# Rules of the protos; `make check-protos` runs them. One module per proto root, so that proto path = Python path.
version: v2
modules:
  - path: proto
    lint:
      use: [STANDARD, COMMENTS]
  - path: participants
    excludes: [participants/go]
    lint:
      use: [STANDARD, COMMENTS]
  - path: participants/go/proto
    lint:
      use: [STANDARD, COMMENTS]
  - path: tests/protos
    includes: [tests/protos/bank]
    lint:
      use: [STANDARD, COMMENTS]
  - path: tests/protos
    excludes: [tests/protos/bank]
    lint:
      use: [STANDARD]
      # A lookup answers with the response of the action it asks about.
      except: [RPC_REQUEST_RESPONSE_UNIQUE, RPC_RESPONSE_STANDARD_NAME]
      ignore_only:
        RPC_REQUEST_STANDARD_NAME: [tests/protos/scripted] # its three services share their messages
breaking:
  use: [FILE, FIELD_NO_DELETE_UNLESS_NAME_RESERVED, FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED]
