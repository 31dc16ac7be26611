# Base of all overlays; see docs/clusters.md. Apply an overlay, not the base: kubectl apply -k
# deploy/kubernetes/overlays/cpu
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - priority.yaml
  - server.yaml
  - workers.yaml
  - network.yaml
# The generated name ends with a hash of the options, so `kubectl apply` restarts the server when an option changes.
configMapGenerator:
  - name: loscar-options
    envs:
      - options.env
    options:
      labels:
        app.kubernetes.io/name: loscar
