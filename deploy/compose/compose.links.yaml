# Overlay for compose.yaml that gives the three worker services a mix of emulated links by default. For the syntax, see
# docs/reference/links.md.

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
