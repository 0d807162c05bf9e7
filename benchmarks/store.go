package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/varvedb/varve/pkg/loop"
)

// processTimeout limits how long a process may take to start or to stop.
const processTimeout = 30 * time.Minute

// store is a running target.
type store struct {
	*target
	endpoint
	dir       string
	args      []string          // for every process, after the target's
	addresses map[string]string // by placeholder, such as ingester-2.grpc
	processes []*process
	memory    anonymousMemory
}

type process struct {
	spec    processSpec
	name    string
	url     string
	logPath string
	cmd     *exec.Cmd
	exited  chan struct{}
}

// startStore starts the processes of t in dir with further arguments, and waits until they are ready.
func startStore(ctx context.Context, t *target, dir string, args ...string) (*store, error) {
	s := &store{target: t, dir: dir, args: slices.Concat(args, t.extraArgs), addresses: map[string]string{}}
	s.endpoint = newEndpoint(s.expand(t.WriteURL, ""), s.expand(t.QueryURL, ""), t.NoCache)
	if err := os.MkdirAll(dir, 0o777); err != nil {
		return nil, err
	}
	for name, text := range t.Files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(s.expand(text, "")), 0o666); err != nil {
			return nil, err
		}
	}
	return s, s.start(ctx)
}

// withStore calls f with a new store, which it then kills and deletes.
func withStore(ctx context.Context, t *target, args []string, f func(*store) error) error {
	return withTempDir(func(dir string) error {
		s, err := startStore(ctx, t, dir, args...)
		if err != nil {
			return err
		}
		defer s.kill()
		return f(s)
	})
}

func withTempDir(f func(dir string) error) error {
	dir, err := os.MkdirTemp("", "benchmarks-")
	if err != nil {
		return err
	}
	return errors.Join(f(dir), os.RemoveAll(dir))
}

// start starts the processes of a new or killed store. If one fails to start, it kills the others.
func (s *store) start(ctx context.Context) (err error) {
	defer func() {
		if err != nil {
			s.kill()
			err = fmt.Errorf("start %s: %w", s.name, err)
		}
	}()
	// The members of a cluster may need each other to become ready, so launch all of them first.
	for _, spec := range s.Processes {
		for _, name := range spec.names() {
			p, err := s.launch(spec, name)
			if err != nil {
				return err
			}
			s.processes = append(s.processes, p)
		}
	}
	for _, p := range s.processes {
		if err := p.waitReady(ctx); err != nil {
			return err
		}
		slog.Info("started", "store", s.name, "process", p.name, "url", p.url)
	}
	return nil
}

// startSome replaces the selected processes, which must have stopped, with ones that have further arguments. It waits
// until the whole store is ready.
func (s *store) startSome(ctx context.Context, selected func(*process) bool, args ...string) error {
	for i, p := range s.processes {
		if !selected(p) {
			continue
		}
		successor, err := s.launch(p.spec, p.name, args...)
		if err != nil {
			return err
		}
		s.processes[i] = successor
	}
	for _, p := range s.processes {
		if err := p.waitReady(ctx); err != nil {
			return err
		}
	}
	return nil
}

// restartSome restarts the selected processes cleanly, with further arguments.
func (s *store) restartSome(ctx context.Context, selected func(*process) bool, args ...string) error {
	if err := s.stopSome(selected); err != nil {
		return err
	}
	return s.startSome(ctx, selected, args...)
}

func (s *store) launch(spec processSpec, name string, args ...string) (*process, error) {
	command := []string{s.Binary}
	if spec.Binary != "" {
		command[0] = filepath.Join(filepath.Dir(s.Binary), spec.Binary)
	}
	for _, arg := range slices.Concat(s.Args, spec.Args, s.args, args) {
		command = append(command, s.expand(arg, name))
	}
	if s.cpus != "" { // taskset execs the command, so the PID is unchanged.
		command = append([]string{"taskset", "-c", s.cpus}, command...)
	}
	p := &process{
		spec: spec, name: name, url: s.expand("http://{{http}}", name), logPath: filepath.Join(s.dir, name+".log"),
		cmd: exec.Command(command[0], command[1:]...), exited: make(chan struct{}),
	}
	log, err := os.Create(p.logPath)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	p.cmd.Dir = s.dir
	p.cmd.Stdout = log
	p.cmd.Stderr = log
	if err := p.cmd.Start(); err != nil {
		return nil, err
	}
	go func() {
		_ = p.cmd.Wait() // The outcome is in ProcessState.
		close(p.exited)
	}()
	go s.memory.watch(p)
	return p, nil
}

var zones = [...]string{"a", "b", "c"}

// zoneOf spreads the replicas of a process over the zones: ingester-1 and ingester-4 are in the first.
func zoneOf(processName string) string {
	number, _ := strconv.Atoi(processName[strings.LastIndex(processName, "-")+1:]) // Every name ends in one.
	return zones[(number+len(zones)-1)%len(zones)]
}

var placeholder = regexp.MustCompile(`\{\{[^{}]+\}\}`)

// expand replaces the placeholders in text for the named process; see target. An address is chosen on first use.
// For the process ingester-2, {{grpc}} is {{ingester-2.grpc}}.
func (s *store) expand(text, processName string) string {
	return placeholder.ReplaceAllStringFunc(text, func(match string) string {
		key := strings.Trim(match, "{}")
		switch {
		case key == "dir":
			return s.dir
		case key == "name":
			return processName
		case key == "zone":
			return zoneOf(processName)
		case !strings.Contains(key, "."):
			key = processName + "." + key
		}
		if s.addresses[key] == "" {
			s.addresses[key] = freeAddress()
		}
		return s.addresses[key]
	})
}

// Ports lie below Linux's ephemeral range, which starts at 32768 by default. In that range, an outgoing connection
// could take a store's port while the store restarts. The tests of package e2e, which may run at the same time, use the
// ports below.
const firstPort, numPorts = 27_000, 5_000

// portsTried makes stores that start at the same time take different ports.
var portsTried atomic.Int64

// freeAddress returns an unused loopback address. If there is none, it returns one on which the store fails to listen.
func freeAddress() (address string) {
	portsTried.CompareAndSwap(0, rand.Int64N(numPorts))
	for range numPorts {
		address = fmt.Sprint("127.0.0.1:", firstPort+portsTried.Add(1)%numPorts)
		if l, err := net.Listen("tcp", address); err == nil {
			l.Close()
			break
		}
	}
	return address
}

func (p *process) waitReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, processTimeout)
	defer cancel()
	for {
		body, err := get(ctx, p.url+p.spec.Ready)
		if err == nil && bytes.Contains(bytes.ReplaceAll(body, []byte(" "), nil), []byte(p.spec.ReadyText)) {
			return nil
		}
		if err := errors.Join(loop.Sleep(ctx, 20*time.Millisecond), p.checkAlive()); err != nil {
			return fmt.Errorf("%s is not ready: %w", p.name, err)
		}
	}
}

func (p *process) checkAlive() error {
	select {
	case <-p.exited:
		return fmt.Errorf("%s exited unexpectedly: %v\n%s", p.name, p.cmd.ProcessState, p.tail())
	default:
		return nil
	}
}

// tail returns the last lines of the process's output.
func (p *process) tail() string {
	b, err := os.ReadFile(p.logPath)
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimSpace(string(b)), "\n")
	return strings.Join(lines[max(0, len(lines)-15):], "\n")
}

// stop shuts the processes down cleanly, in the reverse order of their start.
func (s *store) stop() error {
	defer s.kill()
	return s.stopSome(func(*process) bool { return true })
}

// stopSome shuts the selected processes down cleanly.
func (s *store) stopSome(selected func(*process) bool) error {
	defer s.client.CloseIdleConnections()
	for _, p := range slices.Backward(s.processes) {
		if !selected(p) {
			continue
		}
		if err := p.checkAlive(); err != nil {
			return err
		}
		_ = p.cmd.Process.Signal(syscall.SIGTERM) // It may just have exited.
		select {
		case <-p.exited:
		case <-time.After(processTimeout):
			return fmt.Errorf("%s did not stop within %v\n%s", p.name, processTimeout, p.tail())
		}
	}
	return nil
}

// kill sends SIGKILL to all processes and waits for them to exit.
func (s *store) kill() {
	for _, p := range s.processes {
		_ = p.cmd.Process.Kill() // It may already have exited.
		<-p.exited
	}
	s.processes = nil
	s.client.CloseIdleConnections()
}

func (s *store) dataDir() string { return filepath.Join(s.dir, "data") }

// processUsage is what a process has used since it started.
type processUsage struct {
	cpu     time.Duration // user and system time
	peakRSS int64         // in bytes
}

// usage is the sum over the processes of a store.
type usage struct {
	processUsage
	byProcess []processUsage // in the order of store.processes
}

func (s *store) usage() (u usage, err error) {
	for _, p := range s.processes {
		// The CPU clock is exact, whereas /proc counts in steps of 10 ms. See clock_getcpuclockid(3).
		const schedulerClock = 2 // CPUCLOCK_SCHED, in the low three bits below the complement of the PID
		clockID := int32(^p.cmd.Process.Pid<<3 | schedulerClock)
		var t unix.Timespec
		if err := unix.ClockGettime(clockID, &t); err != nil {
			return u, errors.Join(fmt.Errorf("read CPU clock of %s: %w", p.name, err), p.checkAlive())
		}
		u.cpu += time.Duration(t.Nano())
		rss, err := readKilobytes(p.procFile("status"), "VmHWM")
		if err != nil {
			return u, errors.Join(err, p.checkAlive())
		}
		u.peakRSS += rss
		u.byProcess = append(u.byProcess, processUsage{cpu: time.Duration(t.Nano()), peakRSS: rss})
	}
	return u, nil
}

// during returns the CPU time that the store uses while f runs, and its peak RSS at the end.
func (s *store) during(f func() error) (usage, error) {
	before, err := s.usage()
	if err != nil {
		return usage{}, err
	}
	failure := f()
	u, err := s.usage()
	if err != nil {
		return usage{}, errors.Join(failure, err)
	}
	u.cpu -= before.cpu
	for i, p := range before.byProcess {
		u.byProcess[i].cpu -= p.cpu
	}
	return u, failure
}

// resetPeakRSS lowers the peak RSS of the processes to their current RSS. See clear_refs in proc(5).
func (s *store) resetPeakRSS() error {
	for _, p := range s.processes {
		if err := os.WriteFile(p.procFile("clear_refs"), []byte("5"), 0); err != nil {
			return err
		}
	}
	return nil
}

func (p *process) procFile(name string) string {
	return fmt.Sprintf("/proc/%d/%s", p.cmd.Process.Pid, name)
}

// readField returns the value of the first "key: value" line of a file in /proc.
func readField(path, key string) (string, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return "", err
	}
	for line := range strings.Lines(string(text)) {
		if name, value, _ := strings.Cut(line, ":"); strings.TrimSpace(name) == key {
			return strings.TrimSpace(value), nil
		}
	}
	return "", fmt.Errorf("%s has no field %s", path, key)
}

// readKilobytes returns a field that is given in kB, in bytes.
func readKilobytes(path, key string) (n int64, err error) {
	value, err := readField(path, key)
	if err != nil {
		return 0, err
	}
	_, err = fmt.Sscanf(value, "%d kB", &n)
	return n << 10, err
}

// diskUsage returns the size of the files under dir or, if parts are given, of those with one in their path.
// It skips files that are deleted in the meantime.
func diskUsage(dir string, parts ...string) (total int64, err error) {
	err = fs.WalkDir(os.DirFS(dir), ".", func(path string, e fs.DirEntry, err error) error {
		if err != nil {
			return ignoreNotExist(err)
		}
		info, err := e.Info()
		if err != nil {
			return ignoreNotExist(err)
		}
		inside := func(part string) bool { return strings.Contains("/"+path, part) }
		if !e.IsDir() && (len(parts) == 0 || slices.ContainsFunc(parts, inside)) {
			total += info.Size()
		}
		return nil
	})
	return total, err
}

func ignoreNotExist(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}
