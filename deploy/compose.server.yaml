# A server for workers on other machines, which join by its ticket with compose.worker.yaml or compose.gpu.yaml;
# docs/deploy.md describes it.

services:
  server:
    extends:
      file: compose.yaml
      service: server
    environment:
      LOSCAR_SECURITY: >-
        --advertise ${LOSCAR_ADVERTISE:?set it to this machine's address, as the others reach it}
        --credentials-dir /var/lib/loscar/checkpoints
      # For commands in this container, such as the health check.
      LOSCAR_JOIN: "@/var/lib/loscar/checkpoints/join-url"
    ports:
      - "${LOSCAR_PUBLISH:-50051}:50051"

networks:
  run:

volumes:
  checkpoints:
