{{- $name := include "advisor.fullname" . }}
{{- if ne .Values.mode "scan" }}
{{- if eq .Values.certificates "certManager" }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "advisor.metadata" (list $ (print $name "-selfsigned")) | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "advisor.metadata" (list $ (print $name "-ca")) | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $name }}-ca
  secretName: {{ $name }}-ca
  duration: 43800h
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: {{ $name }}-selfsigned, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "advisor.metadata" (list $ $name) | nindent 2 }}
spec:
  ca: {secretName: {{ $name }}-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "advisor.metadata" (list $ $name) | nindent 2 }}
spec:
  secretName: {{ $name }}-tls
  dnsNames:
    - {{ $name }}.{{ .Release.Namespace }}.svc
    - {{ $name }}-webhook.{{ .Release.Namespace }}.svc
  usages: [server auth, digital signature]
  duration: 2160h
  renewBefore: 720h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: {{ $name }}, kind: Issuer}
{{- end }}
{{- end }}
