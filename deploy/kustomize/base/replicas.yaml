# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: colocation-advisor-webhook
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: webhook
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: webhook
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: colocation-advisor-webhook
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: webhook
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: webhook
  template:
    metadata:
      labels:
        app.kubernetes.io/component: webhook
        app.kubernetes.io/name: colocation-advisor
        colocation.internal/ignore: 'true'
    spec:
      serviceAccountName: colocation-advisor-webhook
      automountServiceAccountToken: true
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        matchLabelKeys:
        - pod-template-hash
        labelSelector:
          matchLabels:
            app.kubernetes.io/name: colocation-advisor
            app.kubernetes.io/component: webhook
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 50
            podAffinityTerm:
              topologyKey: topology.kubernetes.io/zone
              matchLabelKeys:
              - pod-template-hash
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: colocation-advisor
                  app.kubernetes.io/component: webhook
      terminationGracePeriodSeconds: 45
      containers:
      - name: webhook
        image: colocation-advisor:0.1.0
        imagePullPolicy: IfNotPresent
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        args:
        - serve
        ports:
        - name: https
          containerPort: 8443
        startupProbe:
          httpGet:
            path: /healthz
            port: https
            scheme: HTTPS
          timeoutSeconds: 5
          periodSeconds: 2
          failureThreshold: 90
        readinessProbe:
          httpGet:
            path: /readyz
            port: https
            scheme: HTTPS
          timeoutSeconds: 5
          periodSeconds: 5
        livenessProbe:
          httpGet:
            path: /healthz
            port: https
            scheme: HTTPS
          timeoutSeconds: 5
          periodSeconds: 20
        env:
        - name: COLOCATE_REPLICA__WRITER
          value: https://colocation-advisor.colocation-system.svc:443
        - name: COLOCATE_REPLICA__TOKEN_FILE
          value: /etc/colocate/tokens/replica
        - name: COLOCATE_REPLICA__CA_FILE
          value: /etc/colocate/tls/ca.crt
        - name: COLOCATE_CONFIG
          value: /etc/colocate/settings/colocate.toml
        envFrom:
        - configMapRef:
            name: colocation-advisor-disks
            optional: true
        - configMapRef:
            name: colocation-advisor-admission-token
            optional: true
        - configMapRef:
            name: colocation-advisor-client-certificates
            optional: true
        resources:
          limits:
            memory: 1Gi
          requests:
            cpu: 100m
            memory: 256Mi
        volumeMounts:
        - name: history
          mountPath: /var/lib/colocate
        - name: scratch
          mountPath: /tmp
        - name: settings
          mountPath: /etc/colocate/settings/colocate.toml
          subPath: colocate.toml
          readOnly: true
        - name: tls
          mountPath: /etc/colocate/tls
          readOnly: true
        - name: tokens
          mountPath: /etc/colocate/tokens
          readOnly: true
        - name: client-ca
          mountPath: /etc/colocate/client-ca
          readOnly: true
      volumes:
      - name: history
        emptyDir:
          sizeLimit: 2Gi
      - name: scratch
        emptyDir: {}
      - name: settings
        configMap:
          name: colocation-advisor
      - name: tls
        secret:
          secretName: colocation-advisor-tls
      - name: tokens
        secret:
          secretName: colocation-advisor-tokens
      - name: client-ca
        configMap:
          name: colocation-advisor-client-ca
          optional: true
