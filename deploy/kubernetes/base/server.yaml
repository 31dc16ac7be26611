# The parameter server: one pod with its own volume for checkpoints. SIGTERM pauses the run, so if the pod is deleted,
# evicted or updated, its replacement resumes the run. `loscar stop` ends the run.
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
      appProtocol: kubernetes.io/h2c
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
          image: loscar-server
          imagePullPolicy: IfNotPresent
          args:
            - server
            - --project=/project
            - --idle-after-failure
            - --checkpoint-dir
            - /var/lib/loscar/checkpoints/$(LOSCAR_RUN_NAME)
          workingDir: /project
          envFrom:
            - configMapRef:
                name: loscar-options
          ports:
            - name: grpc
              containerPort: 50051
              protocol: TCP
          startupProbe:
            grpc:
              port: 50051
              service: loscar.v1.ParameterServer
            periodSeconds: 2
            # Allow ten minutes to load a large checkpoint.
            failureThreshold: 300
          readinessProbe:
            grpc:
              port: 50051
              service: loscar.v1.ParameterServer
            periodSeconds: 10
            timeoutSeconds: 5
          # The thresholds are generous, so that only a stuck server is restarted and not a busy one. If the server can
          # no longer pause its run, it recovers as after a crash.
          livenessProbe:
            grpc:
              port: 50051
              service: loscar.v1.ParameterServer
            periodSeconds: 20
            timeoutSeconds: 20
            failureThreshold: 6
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
            - name: token
              mountPath: /etc/loscar
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: workers
          persistentVolumeClaim:
            claimName: loscar-workers
        - name: token
          secret:
            secretName: loscar-token
            defaultMode: 288 # 0440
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
