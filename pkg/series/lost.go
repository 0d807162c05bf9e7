package series

import (
	"fmt"
	"time"
)

// LostRange is a time range in which acknowledged samples of any tenant may be permanently missing, because every disk
// that had them failed. Both ends are inclusive and in Unix milliseconds. From is 0 if the start is unknown.
type LostRange struct {
	From int64 `json:"from"`
	To   int64 `json:"to"`
}

// String formats the range in RFC 3339, rounded outward to seconds.
func (r LostRange) String() string {
	format := func(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }
	return fmt.Sprintf("%s to %s", format(r.From), format(r.To+999))
}
