{{/*
Templates must tolerate missing values: `helm upgrade --reuse-values` does not add those that are new since the installed version.
*/}}

{{/* In a subchart, .Chart.Name is the alias. */}}
{{- define "walpost.name" -}}
{{ .Values.nameOverride | default .Chart.Name | lower | replace "_" "-" | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* A subchart never takes the bare name of the release, which its parent or a sibling may use. */}}
{{- define "walpost.fullname" -}}
{{- $name := include "walpost.name" . }}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 63 | trimSuffix "-" }}
{{- else if and .Chart.IsRoot (contains $name .Release.Name) }}
{{- .Release.Name }}
{{- else }}
{{- printf "%s-%s" (.Release.Name | trunc (sub 62 (len $name) | max 1 | int) | trimSuffix "-") $name | trunc 63 | trimSuffix "-" }}
{{- end }}
{{- end }}

{{/* A Deployment's selector is immutable, so these labels must never change. */}}
{{- define "walpost.selector" -}}
app.kubernetes.io/name: {{ include "walpost.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "walpost.labels" -}}
{{ include "walpost.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* A tag that consists of digits arrives as a number. */}}
{{- define "walpost.image" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion }}
{{- required "image.repository is required, because no public image exists: push the image to your registry, and set this value to its name" .Values.image.repository }}:{{ kindIs "string" $tag | ternary $tag (int64 $tag) }}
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
