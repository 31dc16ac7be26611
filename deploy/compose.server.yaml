# A server for workers on other machines, which connect with its join URL and compose.worker.yaml or compose.gpu.yaml.
# See docs/guides/docker-compose.md.

services:
  server:
    extends:
      file: compose.yaml
      service: server
    environment:
      LOSCAR_SECURITY: >-
        --advertise ${LOSCAR_ADVERTISE:?set it to this machine's address, as the workers reach it}
        --credentials-dir /var/lib/loscar/checkpoints
      # Used by commands that run in this container, such as the health check.
      LOSCAR_JOIN: "@/var/lib/loscar/checkpoints/local-url"
    ports:
      - "${LOSCAR_PUBLISH:-50051}:50051"

networks:
  run:

volumes:
  checkpoints:
