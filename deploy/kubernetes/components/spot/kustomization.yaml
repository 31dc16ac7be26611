# Turns the workers' Job into a StatefulSet, which replaces a lost pod at once. A Job doubles its delay with every lost
# pod, even if its failure policy ignores the loss. In exchange, the pods keep their nodes after the run has finished.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: stateful-set.yaml
    target:
      kind: Job
      name: loscar-worker
  - path: workers.yaml
