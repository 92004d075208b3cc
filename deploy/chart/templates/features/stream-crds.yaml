{{- $_ := include "advisor.fullname" . }}
{{- /*
Helm installs the folder crds/ unconditionally, and never in an upgrade, so these definitions are templates.
Deleting one would delete its objects, so Helm must keep them. One that this release does not own is left alone.
*/}}
{{- if and (ne .Values.mode "scan") .Values.features.streams }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
{{- range $.Files.Get $path | splitList "\n---\n" }}
{{- $crd := fromYaml . }}
{{- $existing := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $crd.metadata.name }}
{{- $release := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $existing }}
{{- $namespace := dig "metadata" "annotations" "meta.helm.sh/release-namespace" "" $existing }}
{{- if or (not $existing) (and (eq $release $.Release.Name) (eq $namespace $.Release.Namespace)) }}
{{- $_ := set $crd.metadata "annotations" (dict "helm.sh/resource-policy" "keep") }}
---
{{ toYaml $crd }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
