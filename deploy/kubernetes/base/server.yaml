# The parameter server: one pod with its own volume for checkpoints. SIGTERM pauses the run, so if the pod is deleted,
# evicted or updated, its replacement resumes the run. `loscar stop` ends the run.
# The server creates its key and its join URL in the run's directory on the workers' volume, from which they read it.
apiVersion: v1
kind: Service
metadata:
  name: loscar-server
  labels:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: server
spec:
  clusterIP: None
  # Let workers resolve the server's address while it is still starting.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: server
  ports:
    - name: grpc
      port: 50051
      targetPort: grpc
      protocol: TCP
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: loscar-server
  labels:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: server
spec:
  replicas: 1
  serviceName: loscar-server
  # With the default policy, a pod that cannot start is never replaced, even after its image or option is corrected.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: loscar
      app.kubernetes.io/component: server
  updateStrategy:
    type: RollingUpdate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: loscar
        app.kubernetes.io/component: server
    spec:
      priorityClassName: loscar-server-first
      automountServiceAccountToken: false
      # The service variables that Kubernetes injects would also start with LOSCAR_.
      enableServiceLinks: false
      # Allow time for the last checkpoint of a large model.
      terminationGracePeriodSeconds: 120
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: server
          image: loscar-worker
          imagePullPolicy: IfNotPresent
          args:
            - server
            - --project=/project
            - --checkpoint-dir
            - /var/lib/loscar/checkpoints/$(LOSCAR_RUN_NAME)
          workingDir: /project
          envFrom:
            - configMapRef:
                name: loscar-options
          env:
            - name: LOSCAR_ADVERTISE
              value: loscar-server-0.loscar-server
          ports:
            - name: grpc
              containerPort: 50051
              protocol: TCP
          # The kubelet's gRPC probes do not support TLS.
          startupProbe:
            tcpSocket:
              port: grpc
            periodSeconds: 2
            # Allow ten minutes to load a large checkpoint.
            failureThreshold: 300
          readinessProbe:
            tcpSocket:
              port: grpc
            periodSeconds: 10
            timeoutSeconds: 5
          # The thresholds are generous, so that only a stuck server is restarted and not a busy one. If the server can
          # no longer pause its run, it recovers as after a crash.
          livenessProbe:
            exec:
              command: [loscar, status]
            periodSeconds: 60
            timeoutSeconds: 60
            failureThreshold: 3
            terminationGracePeriodSeconds: 20
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
              ephemeral-storage: 64Mi
            limits:
              ephemeral-storage: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          volumeMounts:
            - name: workers
              mountPath: /project
              subPathExpr: projects/$(LOSCAR_RUN_NAME)
            - name: checkpoints
              mountPath: /var/lib/loscar/checkpoints
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: workers
          persistentVolumeClaim:
            claimName: loscar-workers
        - name: tmp
          emptyDir:
            medium: Memory
            sizeLimit: 64Mi
  volumeClaimTemplates:
    - metadata:
        name: checkpoints
      spec:
        accessModes:
          - ReadWriteOnce
        resources:
          requests:
            storage: 10Gi
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: loscar-server
  labels:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: server
spec:
  # Allow nodes to be drained: the run pauses, and resumes when the pod is rescheduled. Set 0 to forbid eviction.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: loscar
      app.kubernetes.io/component: server
