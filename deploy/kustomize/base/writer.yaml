# Rendered from deploy/chart by `make manifests`; do not edit.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: colocation-advisor
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: writer
spec:
  accessModes:
  - ReadWriteOnce
  resources:
    requests:
      storage: 20Gi
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: colocation-advisor
  namespace: colocation-system
  labels:
    app.kubernetes.io/name: colocation-advisor
    app.kubernetes.io/component: writer
spec:
  serviceName: colocation-advisor
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: colocation-advisor
      app.kubernetes.io/component: writer
  template:
    metadata:
      labels:
        app.kubernetes.io/component: writer
        app.kubernetes.io/name: colocation-advisor
        colocation.internal/ignore: 'true'
    spec:
      serviceAccountName: colocation-advisor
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
      terminationGracePeriodSeconds: 60
      containers:
      - name: writer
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
        - name: COLOCATE_CONFIG
          value: /etc/colocate/settings/colocate.toml
        envFrom:
        - configMapRef:
            name: colocation-advisor-disks
            optional: true
        - configMapRef:
            name: colocation-advisor-disk-reservations
            optional: true
        - configMapRef:
            name: colocation-advisor-streams
            optional: true
        - configMapRef:
            name: colocation-advisor-host-pools
            optional: true
        - configMapRef:
            name: colocation-advisor-cronjobs
            optional: true
        - configMapRef:
            name: colocation-advisor-admission-token
            optional: true
        - configMapRef:
            name: colocation-advisor-client-certificates
            optional: true
        resources:
          limits:
            memory: 4Gi
          requests:
            cpu: 250m
            memory: 768Mi
        volumeMounts:
        - name: history
          mountPath: /var/lib/colocate
        - name: scratch
          mountPath: /tmp
        - name: settings
          mountPath: /etc/colocate/settings/colocate.toml
          subPath: colocate.toml
          readOnly: true
        - name: openwhisk
          mountPath: /etc/colocate/openwhisk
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
        persistentVolumeClaim:
          claimName: colocation-advisor
      - name: scratch
        emptyDir: {}
      - name: settings
        configMap:
          name: colocation-advisor
      - name: openwhisk
        secret:
          secretName: colocation-advisor-openwhisk
          optional: true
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
