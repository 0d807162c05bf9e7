package distributor

import (
	"cmp"
	"slices"

	"github.com/varvedb/varve/proto/clusterpb"
)

// Ingestion is what all distributors have recently accepted from a tenant, and rejected.
type Ingestion struct {
	SamplesPerSecond float64           `json:"samplesPerSecond"`
	Rejected         []RejectedSamples `json:"rejected"` // Sorted by reason.
	OTLPRejections   []string          `json:"-"`
}

// RejectedSamples counts the samples that were rejected for one reason.
type RejectedSamples struct {
	Reason       string `json:"reason"`
	Samples      int64  `json:"samples"`
	Example      string `json:"example"`
	Requests     int64  `json:"requests"`     // Those that failed as a whole.
	LastRejected int64  `json:"lastRejected"` // In Unix milliseconds.
}

// SumIngestion adds up the responses of distributors, and keeps the latest example of each reason.
func SumIngestion(responses []*clusterpb.IngestionStatusResponse) Ingestion {
	total := Ingestion{Rejected: []RejectedSamples{}}
	var rejected []*clusterpb.RejectedSamples
	for _, r := range responses {
		total.SamplesPerSecond += r.SamplesPerSecond
		total.OTLPRejections = append(total.OTLPRejections, r.OtlpRejections...)
		rejected = append(rejected, r.Rejected...)
	}
	slices.Sort(total.OTLPRejections)
	total.OTLPRejections = slices.Compact(total.OTLPRejections)

	// Sorting brings the entries of a reason together, with the latest example last.
	slices.SortFunc(rejected, func(a, b *clusterpb.RejectedSamples) int {
		return cmp.Or(cmp.Compare(a.Reason, b.Reason), cmp.Compare(a.LastRejected, b.LastRejected))
	})
	for i, r := range rejected {
		if i == 0 || r.Reason != rejected[i-1].Reason {
			total.Rejected = append(total.Rejected, RejectedSamples{Reason: r.Reason})
		}
		sum := &total.Rejected[len(total.Rejected)-1]
		sum.Samples += r.Samples
		sum.Requests += r.Requests
		sum.LastRejected = r.LastRejected
		sum.Example = cmp.Or(r.Example, sum.Example)
	}
	return total
}
