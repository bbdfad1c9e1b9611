version: v2
modules:
  - path: proto
lint:
  use:
    - STANDARD
  except:
    # Clients call the services Scheduler, Coordinator, Worker and Gossip by these
    # names, and a "Service" suffix would add nothing.
    - SERVICE_SUFFIX
    # Public imports make the messages of its methods available from scheduler.proto.
    - IMPORT_NO_PUBLIC
  ignore:
    - proto/roost/v1/endpoint_picking.proto # names defined by an external protocol
    - proto/roost/v1/etcd.proto # external protocol
    - proto/roost/v1/open_inference.proto # external protocol
  ignore_only:
    # A streamed method takes the request of its unary one, as in Gemini's API.
    RPC_REQUEST_STANDARD_NAME:
      - proto/roost/api/v1/inference.proto
    RPC_REQUEST_RESPONSE_UNIQUE:
      - proto/roost/api/v1/inference.proto
    RPC_RESPONSE_STANDARD_NAME:
      - proto/roost/api/v1/inference.proto
    DIRECTORY_SAME_PACKAGE:
      - proto/roost/v1 # needed by the three external protocols
breaking:
  use:
    - PACKAGE
  except:
    # These language options were unset before, when the files could not be generated for those languages.
    - FILE_SAME_CSHARP_NAMESPACE
    - FILE_SAME_GO_PACKAGE
    - FILE_SAME_JAVA_MULTIPLE_FILES
    - FILE_SAME_JAVA_PACKAGE
