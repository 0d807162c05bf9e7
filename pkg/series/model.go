package series

import "strings"

// ModelPrefix starts the names of the metrics that only the GPU model may record.
const ModelPrefix = "varve:"

// IsModelMetric reports whether a name starts with ModelPrefix.
func IsModelMetric(name string) bool { return strings.HasPrefix(name, ModelPrefix) }
