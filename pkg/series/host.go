package series

// IsHostName reports whether the value of a label such as node or hostname can identify one machine. Numbers cannot:
// node-exporter and cAdvisor use node="0" for the first NUMA node of every machine. Nor can the placeholders that
// unconfigured machines report. Slots and series IDs depend on this function, so it is part of the storage format.
func IsHostName[T string | []byte](value T) bool {
	switch string(value) {
	case "localhost", "localhost.localdomain", "127.0.0.1", "::1", "unknown", "none", "(none)", "N/A":
		return false
	}
	for i := range len(value) {
		c := value[i]
		isDigit := c >= '0' && c <= '9'
		isSign := c == '-' && i == 0 // Linux uses -1 for "no NUMA node".
		if !isDigit && !isSign {
			return true
		}
	}
	return false
}
