package output

import (
	"strconv"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/gpu/source"
)

// Each step writes a model checkpoint: what the stages remember, but could not learn again from recent samples. Apart
// from the GPU inventory, it holds nothing for a healthy GPU at work.
//
// A checkpoint is stored as series instead of an object, so that it shares the life cycle of the results. Whatever
// replaces, undoes, deletes, exports or backs up a step does the same to its state, and any step can be continued.

// The series by which a step can be continued.
const (
	// MetricCompletion has 16 equal copies in the steps of version 3, so no query may sum or count its series.
	MetricCompletion = source.ModelPrefix + "model_timestamp_seconds"
	MetricCheckpoint = source.ModelPrefix + "model_checkpoint"
)

// CheckpointVersion is the value of the label "version". It must change with the meaning of any record, and with any
// change of the computation that must not be applied to recorded steps, unless a built-in source changes with it.
const CheckpointVersion = "4"

// Record is one series of a checkpoint. Its labels are its fields.
type Record struct {
	labels.Labels
	Value float64
}

// Records holds the records of a checkpoint by their kind, which is the label "record".
type Records map[string][]Record

// Time returns the value of a record that holds Unix seconds.
func (r Record) Time() int64 { return source.Millis(r.Value) }

// Int returns a label that holds an integer, or 0.
func (r Record) Int(name string) int64 {
	n, _ := strconv.ParseInt(r.Get(name), 10, 64)
	return n
}

// Node returns the node that a record belongs to.
func (r Record) Node() source.NodeKey {
	return source.NodeKey{Cluster: r.Get("cluster"), Node: r.Get("node")}
}

// Flag returns the value of a label that is present only if b is true.
func Flag(b bool) string {
	if b {
		return "true"
	}
	return ""
}

// Digests hash a checkpoint by cluster. Each step records the digests of the state that it started from, and of the
// state that it left. If two consecutive steps disagree, the first has been computed again, and the second is out of
// date.
//
// Digests cover only the labels of the records. The records' values would differ after nearly every late sample, to no
// effect.
type Digests map[string]uint32

// Save adds a record of the selected GPU to the checkpoint.
func (o *Writer) Save(kind string, v float64, pairs ...string) {
	o.digests[o.device.Cluster] += mix(o.place, o.Hash(kind, pairs))
	o.Add(MetricCheckpoint, v, append([]string{"version", CheckpointVersion, "record", kind}, pairs...)...)
}

// SaveOfNode adds a record of a node, or of a cluster if the key has no node.
func (o *Writer) SaveOfNode(key source.NodeKey, kind string, v float64, pairs ...string) {
	pairs = append([]string{"cluster", key.Cluster, "node", key.Node}, pairs...)
	o.Digest(key.Cluster, kind, pairs...)
	o.SaveOfFleet(kind, v, pairs...)
}

// SaveOfFleet adds a record that no digest covers.
func (o *Writer) SaveOfFleet(kind string, v float64, pairs ...string) {
	o.AddTotal(MetricCheckpoint, v, append([]string{"version", CheckpointVersion, "record", kind}, pairs...)...)
}

// SaveFields adds a record that no digest covers for each of some named numbers, unless the number is zero.
func (o *Writer) SaveFields(kind string, fields map[string]*float64, pairs ...string) {
	pairs = append([]string{"field", "", "version", CheckpointVersion, "record", kind}, pairs...)
	for name, v := range fields {
		if *v != 0 {
			pairs[1] = name
			o.AddTotal(MetricCheckpoint, *v, pairs...)
		}
	}
}

// LoadField sets the number for which SaveFields has added the record.
func (r Record) LoadField(fields map[string]*float64) {
	if v := fields[r.Get("field")]; v != nil {
		*v = r.Value
	}
}

// Digest adds state to the digest of a cluster, without storing it.
func (o *Writer) Digest(cluster, name string, pairs ...string) {
	o.digests[cluster] += uint32(o.Hash(name, pairs))
}

// TakeDigests returns the digests of the current step, and starts those of the next.
func (o *Writer) TakeDigests() Digests {
	taken := o.digests
	o.digests = Digests{}
	return taken
}

// mix combines two hashes. A sum would not notice if two GPUs swapped their records.
// Digests add up the results. The factors are made odd, so that neither can turn the product into zero.
func mix(a, b uint64) uint32 { return uint32((a | 1) * (b | 1) >> 32) }
