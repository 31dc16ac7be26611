"""The parameter server: runs the state machine of `loscar_core.server` over gRPC. Does not import PyTorch."""
