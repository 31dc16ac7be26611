# Overlay for compose.yaml that gives every worker its own emulated link to its servers, also with --scale. The
# emulator, `loscar link`, runs in the worker's container. For the link syntax, see
# docs/reference/network-emulation.md.

services:
  worker:
    environment:
      LOSCAR_LINK: ${LOSCAR_LINK:-wan}
  worker-slow:
    environment:
      LOSCAR_LINK: ${LOSCAR_LINK_SLOW:-4g}
  worker-slower:
    environment:
      LOSCAR_LINK: ${LOSCAR_LINK_SLOWER:-satellite}
