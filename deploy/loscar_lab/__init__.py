"""Commands that measure, compare and plan runs."""

import loscar_cli  # noqa: F401 - configures gRPC before it is first imported
