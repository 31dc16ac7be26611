# The parameter server, one pod with a volume of its own for checkpoints. SIGTERM pauses the run: when its pod is
# deleted, evicted or updated, the next one goes on with it. `loscar stop` ends the run.
apiVersion: v1
kind: Service
metadata:
  name: loscar-server
  labels:
    app.kubernetes.io/name: loscar
    app.kubernetes.io/component: server
spec:
  clusterIP: None
  # Workers look for the server while it starts, too.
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
      automountServiceAccountToken: false
      # Kubernetes' variables for services begin like this project's own.
      enableServiceLinks: false
      # For a last checkpoint, which takes a large model its time.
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
            - --listen
            - 0.0.0.0:50051
            - --run-name
            - $(LOSCAR_RUN_NAME)
            - --density
            - $(LOSCAR_DENSITY)
            - --sync-interval
            - $(LOSCAR_SYNC_INTERVAL)
            - --rounds
            - $(LOSCAR_ROUNDS)
            - --seed
            - $(LOSCAR_SEED)
            - --checkpoint-dir
            - /var/lib/loscar/checkpoints/$(LOSCAR_RUN_NAME)
            - --checkpoint-every
            - $(LOSCAR_CHECKPOINT_EVERY)
            - --resume
            # A pod of a StatefulSet is always started again: after the run's end it serves the model for a month.
            - --linger
            - 720h
            - --log-format
            - json
          envFrom:
            - configMapRef:
                name: loscar-options
          env:
            # The token, and no TLS: kubelet's probes have none. The network policy says who reaches this port.
            - name: LOSCAR_SECURITY
              value: --token-file /etc/loscar/token --insecure
            - name: LOSCAR_ARGS
              valueFrom:
                configMapKeyRef:
                  name: loscar-options
                  key: LOSCAR_SERVER_ARGS
          ports:
            - name: grpc
              containerPort: 50051
              protocol: TCP
          startupProbe:
            grpc:
              port: 50051
              service: loscar.v1.ParameterServer
            periodSeconds: 2
            # Ten minutes for a large checkpoint.
            failureThreshold: 300
          readinessProbe:
            grpc:
              port: 50051
              service: loscar.v1.ParameterServer
            periodSeconds: 10
            timeoutSeconds: 5
          # Slow to act, for a server that is stuck and not for one that is busy. It may still be able to pause its run;
          # if not, it is as after a crash.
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
              memory: 4Gi
              ephemeral-storage: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop:
                - ALL
          volumeMounts:
            - name: checkpoints
              mountPath: /var/lib/loscar/checkpoints
            - name: token
              mountPath: /etc/loscar
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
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
  # Nodes can be drained: the run is paused, and goes on where its pod comes up again. 0 keeps the pod where it is.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: loscar
      app.kubernetes.io/component: server
