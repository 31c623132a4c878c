{{/*
Templates must tolerate missing values: `helm upgrade --reuse-values` does not add those that are new since the installed version.
*/}}

{{/*
Chart 0.1.0 named every object after the release. Such an installation keeps its names, so that its upgrade is a rolling update.
The result is not empty in that case.
*/}}
{{- define "walpost.isNamedAfterRelease" -}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace .Release.Name }}
{{- $chart := dig "metadata" "labels" "helm.sh/chart" "" $installed }}
{{- if and (dig "data" (dict) $installed | keys | has "walpost.toml") (regexMatch (printf "^%s-[0-9]" .Chart.Name) $chart) }}true{{ end }}
{{- end }}

{{/* In a subchart, .Chart.Name is the alias. */}}
{{- define "walpost.name" -}}
{{ .Values.nameOverride | default .Chart.Name | lower | replace "_" "-" | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* A subchart never takes the bare name of the release, which its parent or a sibling may use. */}}
{{- define "walpost.fullname" -}}
{{- $name := include "walpost.name" . }}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 63 | trimSuffix "-" }}
{{- else if or (and .Chart.IsRoot (contains $name .Release.Name)) (include "walpost.isNamedAfterRelease" .) }}
{{- .Release.Name }}
{{- else }}
{{- printf "%s-%s" (.Release.Name | trunc (sub 62 (len $name) | max 1 | int) | trimSuffix "-") $name | trunc 63 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{/* A Deployment's selector is immutable, so an installation keeps the label that it has. */}}
{{- define "walpost.selector" -}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (include "walpost.fullname" .) -}}
app.kubernetes.io/name: {{ dig "metadata" "labels" "app.kubernetes.io/name" (include "walpost.name" .) $installed | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "walpost.labels" -}}
{{ include "walpost.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The default repository of chart 0.1.0 was `walpost`. An installation that runs that image may keep it. */}}
{{- define "walpost.repository" -}}
{{- $repository := .Values.image.repository }}
{{- if not $repository }}
{{- $installed := lookup "apps/v1" "Deployment" .Release.Namespace (include "walpost.fullname" .) }}
{{- range dig "spec" "template" "spec" "containers" (list) $installed }}
{{- if hasPrefix "walpost:" .image }}{{ $repository = "walpost" }}{{ end }}
{{- end }}
{{- end }}
{{- required "image.repository is required, because no public image exists: push the image to your registry, and set this value to its name" $repository }}
{{- end }}

{{/* A tag that consists of digits arrives as a number. */}}
{{- define "walpost.image" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion }}
{{- include "walpost.repository" . }}:{{ kindIs "string" $tag | ternary $tag (int64 $tag) }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{- define "walpost.serviceAccountName" -}}
{{- $account := .Values.serviceAccount | default dict }}
{{- $account.name | default .Values.serviceAccountName | default (ternary (include "walpost.fullname" .) "" (eq $account.create true)) }}
{{- end }}

{{/* Not empty if the admin server uses TLS, whether by `http.tls` or by a setting that names a certificate. */}}
{{- define "walpost.usesTls" -}}
{{- if (.Values.http.tls).secretName }}true{{ end }}
{{- if regexMatch "(?m)^[^#\\n]*\\btls_certificate\\s*=" .Values.config }}true{{ end }}
{{- range .Values.env }}{{ if eq .name "WALPOST_HTTP_TLS_CERTIFICATE" }}true{{ end }}{{ end }}
{{- end }}

{{/* The Secret and the key that hold the admin server's token, as YAML. Empty if the chart does not know of one. */}}
{{- define "walpost.tokenReference" -}}
{{- if (.Values.http.token).secretName -}}
name: {{ .Values.http.token.secretName | quote }}
key: {{ .Values.http.token.key | default "token" | quote }}
{{- else if and .Values.secret.name (.Values.secret.files).WALPOST_HTTP_TOKEN -}}
name: {{ .Values.secret.name | quote }}
key: {{ .Values.secret.files.WALPOST_HTTP_TOKEN | quote }}
{{- end }}
{{- end }}
