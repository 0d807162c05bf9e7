package alertmanager

import (
	"time"

	"github.com/prometheus/prometheus/model/labels"

	"github.com/varvedb/varve/pkg/invariants"
)

// notification is an alert in the form of Alertmanager's API.
type notification struct {
	Labels       labels.Labels `json:"labels"`
	Annotations  labels.Labels `json:"annotations"`
	StartsAt     time.Time     `json:"startsAt"`
	EndsAt       time.Time     `json:"endsAt"`
	GeneratorURL string        `json:"generatorURL"`

	hash     uint64 // Of Labels.
	weight   int    // 1, or more for an alert with large labels or annotations; see rules.Weight.
	subqueue subqueueKey
}

// subqueueKey names the notifications that wait behind each other. The built-in alerts of a tenant have their
// own, so that its other alerts cannot crowd them out.
type subqueueKey struct {
	tenant  string
	builtIn bool
}

const (
	// subqueueCapacity is the weight that can wait in one subqueue. A fleet-wide event makes one alert per GPU.
	subqueueCapacity = 200_000
	// batchWeight is the weight from which a request is full.
	batchWeight = 256
)

// fairQueue holds the notifications for one Alertmanager. Its subqueues take turns. The zero value is an empty queue.
type fairQueue struct {
	subqueues map[subqueueKey]*subqueue
	turns     []*subqueue // INVARIANT: These are the values of subqueues, and none is empty.
	len       int
}

// subqueue holds the latest notification of each alert, in the order in which the alerts began to wait.
type subqueue struct {
	order  []uint64 // Keys of latest, which are notification.hash.
	latest map[uint64]*notification
	weight int
}

// push adds a notification, or replaces an earlier one of the same alert. It returns how many of the oldest it has
// dropped from a full subqueue.
func (q *fairQueue) push(n *notification) (dropped int) {
	s := q.subqueues[n.subqueue]
	if s == nil {
		if q.subqueues == nil {
			q.subqueues = map[subqueueKey]*subqueue{}
		}
		s = &subqueue{latest: map[uint64]*notification{}}
		q.subqueues[n.subqueue] = s
		q.turns = append(q.turns, s)
	}
	if old := s.latest[n.hash]; old != nil {
		s.weight -= old.weight
	} else {
		s.order = append(s.order, n.hash)
		q.len++
	}
	s.latest[n.hash] = n
	s.weight += n.weight
	for s.weight > subqueueCapacity && len(s.order) > 1 {
		s.pop()
		dropped++
	}
	q.len -= dropped
	return dropped
}

// popBatch removes the notifications for one request, one from each subqueue in turn.
func (q *fairQueue) popBatch() (batch []*notification) {
	for weight := 0; weight < batchWeight && len(q.turns) > 0; {
		s := q.turns[0]
		q.turns = q.turns[1:]
		if invariants.Enabled && len(s.order) == 0 {
			invariants.Failf("an empty subqueue has a turn")
		}
		n := s.pop()
		if len(s.order) > 0 {
			q.turns = append(q.turns, s)
		} else {
			delete(q.subqueues, n.subqueue)
		}
		batch = append(batch, n)
		weight += n.weight
	}
	q.len -= len(batch)
	if invariants.Enabled && len(q.turns) != len(q.subqueues) {
		invariants.Failf("%d turns for %d subqueues", len(q.turns), len(q.subqueues))
	}
	return batch
}

func (s *subqueue) pop() *notification {
	n := s.latest[s.order[0]]
	s.order = s.order[1:]
	delete(s.latest, n.hash)
	s.weight -= n.weight
	return n
}
