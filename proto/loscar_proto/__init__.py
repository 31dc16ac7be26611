"""I/O code shared by the server and the worker: protobuf conversion, gRPC, file formats and system calls."""
