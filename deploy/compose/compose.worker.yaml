# One worker that joins a server on another machine, using the join URL in the file `join-url` in this directory. The
# project's owner must be able to read that file. See docs/compose.md.

services:
  worker:
    extends: {file: compose.base.yaml, service: worker}
    command: join --project /project
    # The host name is the worker's name in the run.
    hostname: ${LOSCAR_NAME:?set it to a name that no other worker has}
    cpus: ${LOSCAR_CPUS:-0}
    environment:
      LOSCAR_JOIN: "@/etc/loscar/join-url"
      LOSCAR_CPUS: ${LOSCAR_CPUS:-0}
      LOSCAR_SLOT: ${LOSCAR_SLOT:-}
    volumes:
      - {type: bind, source: "${LOSCAR_PROJECT:-./demo}", target: /project}
      - ${LOSCAR_DATA:-data}:/var/lib/loscar/data
      - {type: bind, source: ./join-url, target: /etc/loscar/join-url, read_only: true}

volumes:
  data:
