package fair

import (
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// quantum is how long a turn lasts if the task yields.
	quantum = 2 * time.Millisecond
	// A turn that has lasted for overdueAfter no longer delays other clients. It still delays its own client, which
	// limits work that cannot yield, until abandonAfter. That rules out deadlocks between tasks.
	overdueAfter = 20 * time.Millisecond
	abandonAfter = 10 * time.Second
	// The load of a client is its number of tasks, as an exponential moving average with this time constant.
	loadWindow = time.Second
	// A task is light while it is younger than lightAge and its client's load is at most lightLoad.
	lightLoad = 4
	lightAge  = 100 * time.Millisecond
	// activeFor is how long a client counts after its last task. It spans the refresh interval of a dashboard.
	activeFor = time.Minute
	// reviewInterval is how often the scheduler looks at all clients.
	reviewInterval = 100 * time.Millisecond
)

// Scheduler divides processor time among clients. Go's scheduler is fair to goroutines, so a client with many requests
// would get nearly all of it. It also polls the network only every 10 ms unless a processor is idle.
//
// While several clients are active, a task runs only during a turn, which it awaits in Yield. Turns for heavy tasks are
// limited to the number of processors, less one that stays idle if a tenant with a light load is querying. Light tasks
// do not wait for other clients. While one client is alone, Yield costs a context lookup.
//
// A nil Scheduler never delays a task.
type Scheduler struct {
	procs  int
	shared atomic.Bool // Whether several clients are active.

	mu       sync.Mutex
	quota    Quota // The processors of the current turns.
	queue    queue[*Task]
	turns    map[*Task]struct{}
	clients  map[Client]*client
	census   census
	reviewed time.Time
	ticking  bool // Whether a call to tick is pending.
}

// NewScheduler returns a scheduler for the given number of processors. It does not need to be closed.
func NewScheduler(procs int) *Scheduler {
	return &Scheduler{procs: procs, turns: map[*Task]struct{}{}, clients: map[Client]*client{}}
}

// client is the state of an active Client.
type client struct {
	account *Account
	tasks   int
	load    float64   // As of changed.
	changed time.Time // When tasks last changed.
}

func (c *client) loadAt(now time.Time) float64 {
	return float64(c.tasks) + (c.load-float64(c.tasks))*math.Exp(-float64(now.Sub(c.changed))/float64(loadWindow))
}

func (c *client) addTasks(n int, now time.Time) {
	c.load, c.changed = c.loadAt(now), now
	c.tasks += n
}

// census summarizes the active clients.
type census struct {
	tenants int
	readers int // Authenticated clients that read.
	// light holds the tenants that read, but little. It is empty unless there are several tenants.
	light map[string]bool
}

func takeCensus(clients map[Client]*client, now time.Time) census {
	result, readLoad := census{light: map[string]bool{}}, map[string]float64{}
	for id, c := range clients {
		if !id.Write && id.Principal != "" {
			result.readers++
		}
		for name := range id.Tenants() {
			load := readLoad[name]
			if !id.Write {
				load += c.loadAt(now)
				result.light[name] = true
			}
			readLoad[name] = load
		}
	}
	result.tenants = len(readLoad)
	for name := range result.light {
		if result.tenants == 1 || readLoad[name] > lightLoad {
			delete(result.light, name)
		}
	}
	return result
}

// paces reports whether the client's tasks need turns. Writes never wait for their own tenant's queries.
func (c census) paces(id Client) bool { return c.tenants > 1 || c.readers > 1 && !id.Write }

// procs returns how many of the processors heavy tasks may use.
func (c census) procs(all int) int { return max(1, all-min(1, len(c.light))) }

// procsFor returns how many of the processors one client may use. The idle one is not withheld from the only tenant
// that it is for.
func (c census) procsFor(id Client, all int) int {
	if len(c.light) == 1 && c.light[id.Tenant] && !id.Write {
		return all
	}
	return c.procs(all)
}

// Task is one request. All of its goroutines share its turns. A nil Task is never delayed.
type Task struct {
	s       *Scheduler
	client  *client
	started time.Time

	forks     atomic.Int64 // See Fork.
	until     atomic.Int64 // When Yield must next ask for a turn, in ns since started.
	streaming atomic.Bool

	// Guarded by Scheduler.mu.
	granted   chan struct{} // Non-nil while the task is queued.
	ended     bool
	turnStart time.Time
	turnProcs int64
	turnHeavy bool
}

type taskKey struct{}

func taskOf(ctx context.Context) *Task {
	t, _ := ctx.Value(taskKey{}).(*Task)
	return t
}

// Begin starts a task, which the returned context carries. The caller must End it. Begin does not wait for a turn. If
// ctx already has a task, the work is part of that, and the result is nil.
func (s *Scheduler) Begin(ctx context.Context, id Client) (context.Context, *Task) {
	if s == nil || taskOf(ctx) != nil {
		return ctx, nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	now, c := time.Now(), s.clients[id]
	if c == nil {
		c = &client{account: s.quota.Open(id), changed: now}
		s.clients[id] = c
		if !s.shared.Load() {
			s.reviewed = time.Time{}
		}
	}
	c.addTasks(1, now)
	s.review(now)
	t := &Task{s: s, client: c, started: now}
	return context.WithValue(ctx, taskKey{}, t), t
}

// End ends the task. Goroutines that outlive it are no longer delayed. It is idempotent.
func (t *Task) End() {
	if t == nil {
		return
	}
	s := t.s
	s.mu.Lock()
	defer s.mu.Unlock()
	if t.ended {
		return
	}
	now := time.Now()
	t.ended = true
	t.client.addTasks(-1, now)
	s.wake(t)
	s.endTurn(t, now)
	s.dispatch(now)
}

// Yield waits until the task of ctx, if there is one, may use a processor, and returns ctx.Err(). Code should call it
// at least once per millisecond of computation, and not while it holds a lock that other tasks need.
func Yield(ctx context.Context) error {
	if t := taskOf(ctx); t != nil && t.s.shared.Load() && t.mustAsk() {
		if granted := t.s.requestTurn(t); granted != nil {
			select {
			case <-granted:
			case <-ctx.Done():
			}
		}
	}
	return ctx.Err()
}

func (t *Task) mustAsk() bool { return int64(time.Since(t.started)) >= t.until.Load() }

// Idle ends the turn of the task of ctx, which is about to wait for something other than a processor.
func Idle(ctx context.Context) {
	if t := taskOf(ctx); t != nil && t.until.Load() != 0 {
		t.s.mu.Lock()
		defer t.s.mu.Unlock()
		now := time.Now()
		t.s.endTurn(t, now)
		t.s.dispatch(now)
	}
}

// Stream declares that the task of ctx may block on its peer at any time from now on, without calling Idle. Its overdue
// turns then do not delay its client.
func Stream(ctx context.Context) {
	if t := taskOf(ctx); t != nil {
		t.streaming.Store(true)
	}
}

// Fork declares that the calling goroutine is one of several that compute for the task of ctx, until it calls join. A
// turn takes a processor for each.
func Fork(ctx context.Context) (join func()) {
	t := taskOf(ctx)
	if t == nil {
		return func() {}
	}
	t.forks.Add(1)
	return func() { t.forks.Add(-1) }
}

// Parallelism returns how many goroutines the task of ctx should use on a machine with the given processors.
func Parallelism(ctx context.Context, procs int) int {
	t := taskOf(ctx)
	if t == nil || !t.s.shared.Load() {
		return procs
	}
	t.s.mu.Lock()
	defer t.s.mu.Unlock()
	return t.s.census.procsFor(t.client.account.client, procs)
}

// requestTurn queues the task. It returns a channel that is closed when its turn starts, or nil if it may run now.
func (s *Scheduler) requestTurn(t *Task) <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if t.granted == nil && !t.ended && t.mustAsk() { // Another of its goroutines may have asked first.
		now := time.Now()
		s.endTurn(t, now)
		t.granted = make(chan struct{})
		s.queue.push(t.client.account, t)
		s.dispatch(now)
	}
	return t.granted
}

// review forgets inactive clients and updates the census, if that is due.
func (s *Scheduler) review(now time.Time) {
	if now.Sub(s.reviewed) < reviewInterval {
		return
	}
	for id, c := range s.clients {
		if c.tasks == 0 && now.Sub(c.changed) > activeFor {
			c.account.Close()
			delete(s.clients, id)
		}
	}
	s.census, s.reviewed = takeCensus(s.clients, now), now
	s.shared.Store(s.census.paces(Client{}))
}

// dispatch starts all turns that it can.
func (s *Scheduler) dispatch(now time.Time) {
	if len(s.queue.waiting) == 0 {
		return
	}
	s.review(now)
	procs := int64(s.census.procs(s.procs))
	free := procs - s.expireTurns(now)
	needs := func(t *Task) int64 { return min(max(1, t.forks.Load()), procs) }
	paced := func(t *Task) bool { return s.census.paces(t.client.account.client) }
	heavy := func(t *Task) bool {
		return paced(t) && (now.Sub(t.started) > lightAge || t.client.loadAt(now) > lightLoad)
	}
	eligible := func(t *Task) bool {
		a := t.client.account
		return !paced(t) || a.Used()+needs(t) <= int64(s.census.procsFor(a.client, s.procs)) && (free > 0 || !heavy(t))
	}
	for t := s.queue.next(eligible); t != nil; t = s.queue.next(eligible) {
		n, isHeavy := needs(t), heavy(t)
		if isHeavy && n > free {
			free = 0 // Save the processors for t, or narrower tasks would starve it.
			continue
		}
		if isHeavy {
			free -= n
		}
		s.startTurn(t, n, isHeavy, now)
	}
	if len(s.queue.waiting) > 0 && !s.ticking {
		s.ticking = true
		time.AfterFunc(overdueAfter/2, s.tick)
	}
}

// tick passes on the processors of turns that have become overdue.
func (s *Scheduler) tick() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ticking = false
	s.dispatch(time.Now())
}

// expireTurns ends the turns that no longer delay anyone, and returns the processors that heavy tasks occupy.
func (s *Scheduler) expireTurns(now time.Time) (occupied int64) {
	for t := range s.turns {
		switch age := now.Sub(t.turnStart); {
		case age >= abandonAfter || age >= overdueAfter && t.streaming.Load():
			s.endTurn(t, now)
		case age < overdueAfter && t.turnHeavy:
			occupied += t.turnProcs
		}
	}
	return occupied
}

func (s *Scheduler) startTurn(t *Task, procs int64, heavy bool, now time.Time) {
	s.turns[t] = struct{}{}
	t.turnStart, t.turnProcs, t.turnHeavy = now, procs, heavy
	t.until.Store(int64(now.Sub(t.started) + quantum))
	t.client.account.Add(procs)
	s.queue.start(t.client.account)
	s.wake(t)
}

// endTurn does nothing if the task has no turn.
func (s *Scheduler) endTurn(t *Task, now time.Time) {
	if _, ok := s.turns[t]; ok {
		delete(s.turns, t)
		t.until.Store(0)
		t.client.account.Add(-t.turnProcs)
		t.client.account.charge(t.turnProcs * int64(min(now.Sub(t.turnStart), overdueAfter)))
	}
}

// wake removes the task from the queue, if it is in it, and lets its goroutines continue.
func (s *Scheduler) wake(t *Task) {
	if s.queue.remove(t.client.account, t) {
		close(t.granted)
		t.granted = nil
	}
}
