package ruler

import (
	"time"

	"github.com/prometheus/prometheus/model/labels"
)

// notification is an alert in the form of Alertmanager's API.
type notification struct {
	Labels       labels.Labels `json:"labels"`
	Annotations  labels.Labels `json:"annotations"`
	StartsAt     time.Time     `json:"startsAt"`
	EndsAt       time.Time     `json:"endsAt"`
	GeneratorURL string        `json:"generatorURL"`

	hash   uint64 // Of Labels.
	weight int    // See rules.Weight.
	lane   laneKey
}

// laneKey names the notifications that wait behind each other. The built-in alerts of a tenant have a lane of their
// own, so that its other alerts cannot crowd them out.
type laneKey struct {
	tenant  string
	builtIn bool
}

const (
	// laneCapacity is the weight that can wait in one lane. A fleet-wide event makes one alert per GPU.
	laneCapacity = 200_000
	// batchWeight is the weight from which a request is full.
	batchWeight = 256
)

// fairQueue holds the notifications for one Alertmanager. Its lanes take turns. The zero value is an empty queue.
type fairQueue struct {
	lanes map[laneKey]*lane
	turns []*lane // INVARIANT: These are the values of lanes, and none is empty.
	len   int
}

// lane holds the latest notification of each alert, in the order in which the alerts began to wait.
type lane struct {
	order  []uint64
	latest map[uint64]*notification
	weight int
}

// push adds a notification, or replaces an earlier one of the same alert. It returns how many of the oldest it has
// dropped from a full lane.
func (q *fairQueue) push(n *notification) (dropped int) {
	l := q.lanes[n.lane]
	if l == nil {
		if q.lanes == nil {
			q.lanes = map[laneKey]*lane{}
		}
		l = &lane{latest: map[uint64]*notification{}}
		q.lanes[n.lane] = l
		q.turns = append(q.turns, l)
	}
	if old := l.latest[n.hash]; old != nil {
		l.weight -= old.weight
	} else {
		l.order = append(l.order, n.hash)
		q.len++
	}
	l.latest[n.hash] = n
	l.weight += n.weight
	for ; l.weight > laneCapacity && len(l.order) > 1; dropped++ {
		l.pop()
	}
	q.len -= dropped
	return dropped
}

// popBatch removes the notifications for one request, one from each lane in turn.
func (q *fairQueue) popBatch() (batch []*notification) {
	for weight := 0; weight < batchWeight && len(q.turns) > 0; {
		l := q.turns[0]
		q.turns = q.turns[1:]
		n := l.pop()
		if len(l.order) > 0 {
			q.turns = append(q.turns, l)
		} else {
			delete(q.lanes, n.lane)
		}
		batch = append(batch, n)
		weight += n.weight
	}
	q.len -= len(batch)
	return batch
}

func (l *lane) pop() *notification {
	n := l.latest[l.order[0]]
	l.order = l.order[1:]
	delete(l.latest, n.hash)
	l.weight -= n.weight
	return n
}
