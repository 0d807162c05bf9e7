package series

import (
	"fmt"
	"time"
)

// LostRange is a time range in which acknowledged samples may be permanently missing, because every disk that had them
// has lost them. Both ends are in Unix milliseconds. MinTime is 0 if the start is unknown.
type LostRange struct {
	MinTime int64 `json:"from"`
	MaxTime int64 `json:"to"`
	// Tenant is the only tenant that is affected, or empty if any may be.
	Tenant string `json:"tenant,omitempty"`
}

// Affects reports whether a tenant may lack samples in [mint, maxt].
func (r LostRange) Affects(tenant string, mint, maxt int64) bool {
	ofTenant := r.Tenant == "" || r.Tenant == tenant
	return ofTenant && r.MinTime <= maxt && mint <= r.MaxTime
}

// String formats the range in RFC 3339, rounded outward to seconds.
func (r LostRange) String() string {
	format := func(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }
	return fmt.Sprintf("%s to %s", format(r.MinTime), format(r.MaxTime+999))
}
