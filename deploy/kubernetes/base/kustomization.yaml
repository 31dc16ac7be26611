# Base of both overlays; see docs/guides/clusters.md. Apply an overlay, not the base: kubectl apply -k
# deploy/kubernetes/overlays/cpu
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - options.yaml
  - server.yaml
  - workers.yaml
  - network.yaml
