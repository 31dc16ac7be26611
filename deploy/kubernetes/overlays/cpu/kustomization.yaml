# Eight workers with two CPUs each.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../../base
patches:
  - path: options.yaml
  - path: workers.yaml
