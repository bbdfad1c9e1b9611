{{- /* Only checks. Helm merges a user's `resources` into the defaults, so half of a pair may be the chart's. */}}
{{- range $key := list "coordinator" "workers" "sidecars" "gateway" }}
{{- $resources := (get $.Values $key).resources | default dict }}
{{- range $name := list "cpu" "memory" }}
{{- $request := get ($resources.requests | default dict) $name }}
{{- $limit := get ($resources.limits | default dict) $name }}
{{- if and $request $limit }}
{{- if gt (include "roost.bytes" (toString $request) | float64) (include "roost.bytes" (toString $limit) | float64) }}
{{- fail (printf "%s.resources: requests.%s (%v) is above limits.%s (%v). Set both, since the chart's default stays for one that you leave out" $key $name $request $name $limit) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- $limits := (.Values.workers.resources).limits | default dict }}
{{- $has_gpu := regexMatch "/gpu" (keys $limits | join " ") }}
{{- if and $has_gpu (eq (toString $limits.memory) "4Gi") (regexMatch "(?m)^[^#\\n]*preset *= *[\"'](vllm|sglang)" (toString .Values.models)) }}
{{- fail "workers.resources: limits.memory is the default 4Gi, but one vLLM or SGLang server alone takes about 4 GB of RAM. Set requests.memory and limits.memory, such as to 32Gi" }}
{{- end }}
