# Overlay that lets the builds reach the package directories which the tests serve on this host's loopback interface.
services:
  prepare:
    build: {network: host}
  worker:
    build: {network: host}
