# Workers may connect to the server, to the cluster's DNS and to HTTPS servers; all other traffic is denied. Kubelet probes
# come from the node and are not affected. This requires a network plugin that enforces policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: loscar-server
  labels:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: server
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: loscar
      app.kubernetes.io/component: server
  policyTypes:
    - Ingress
    - Egress
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: loscar
              app.kubernetes.io/component: worker
      ports:
        - protocol: TCP
          port: 50051
  egress: []
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: loscar-worker
  labels:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: worker
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: loscar
      app.kubernetes.io/component: worker
  policyTypes:
    - Ingress
    - Egress
  ingress: []
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: loscar
              app.kubernetes.io/component: server
      ports:
        - protocol: TCP
          port: 50051
    - to:
        - namespaceSelector: {}
          podSelector:
            matchLabels:
              k8s-app: kube-dns
      ports:
        - protocol: UDP
          port: 53
        - protocol: TCP
          port: 53
    # Workers download models and data.
    - ports:
        - protocol: TCP
          port: 443
