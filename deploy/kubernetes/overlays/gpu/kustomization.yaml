# Four workers with one NVIDIA GPU each, using an image that is built for CUDA.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
patches:
  - path: options.yaml
  - path: workers.yaml
