package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// process is a running instance of a store under test.
type process struct {
	target *target
	cmd    *exec.Cmd
	log    *os.File
	exited chan struct{}
	err    error // exit error; set before exited is closed
}

// startProcess starts t and waits until it is ready. Placeholders must already be expanded.
func startProcess(ctx context.Context, t *target, dir, cpus string, timeout time.Duration) (*process, error) {
	name, args := t.Binary, t.Args
	if cpus != "" {
		// taskset execs the target, so the PID is unchanged.
		name, args = "taskset", append([]string{"-c", cpus, t.Binary}, t.Args...)
	}
	p := &process{target: t, cmd: exec.Command(name, args...), exited: make(chan struct{})}
	var err error
	if p.log, err = os.Create(filepath.Join(dir, "output.log")); err != nil {
		return nil, fmt.Errorf("create log of %s: %w", t.Name, err)
	}
	p.cmd.Dir = dir
	p.cmd.Stdout, p.cmd.Stderr = p.log, p.log
	p.cmd.Env = os.Environ()
	for k, v := range t.Env {
		p.cmd.Env = append(p.cmd.Env, k+"="+v)
	}
	if err := p.cmd.Start(); err != nil {
		p.log.Close()
		return nil, fmt.Errorf("start %s: %w", t.Name, err)
	}
	go func() {
		p.err = p.cmd.Wait()
		close(p.exited)
	}()
	if err := p.waitReady(ctx, timeout); err != nil {
		return nil, errors.Join(err, p.stop(10*time.Second))
	}
	return p, nil
}

func (p *process) waitReady(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	client := &http.Client{Timeout: 5 * time.Second}
	defer client.CloseIdleConnections()
	for {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, p.target.ReadyURL, nil)
		if err != nil {
			return fmt.Errorf("invalid readyURL for %s: %w", p.target.Name, err)
		}
		if resp, err := client.Do(req); err == nil {
			resp.Body.Close()
			if resp.StatusCode == http.StatusOK {
				return nil
			}
		}
		select {
		case <-p.exited:
			return fmt.Errorf("%s exited before it was ready: %v\n%s", p.target.Name, p.err, p.tail())
		case <-ctx.Done():
			return fmt.Errorf("%s is not ready at %s: %w\n%s", p.target.Name, p.target.ReadyURL, ctx.Err(), p.tail())
		case <-tick.C:
		}
	}
}

// stop sends SIGTERM and waits for the target to exit, killing it after the timeout.
func (p *process) stop(timeout time.Duration) error {
	defer p.log.Close()
	_ = p.cmd.Process.Signal(syscall.SIGTERM) // It may already have exited.
	select {
	case <-p.exited:
		return nil
	case <-time.After(timeout):
		_ = p.cmd.Process.Kill()
		<-p.exited
		return fmt.Errorf("%s did not stop within %v and was killed\n%s", p.target.Name, timeout, p.tail())
	}
}

// kill simulates a process crash with SIGKILL.
func (p *process) kill() {
	_ = p.cmd.Process.Kill() // It may already have exited.
	<-p.exited
	p.log.Close()
}

func (p *process) checkAlive() error {
	select {
	case <-p.exited:
		return fmt.Errorf("%s exited unexpectedly: %v\n%s", p.target.Name, p.err, p.tail())
	default:
		return nil
	}
}

// tail returns the last lines of the target's output.
func (p *process) tail() string {
	b, err := os.ReadFile(p.log.Name())
	if err != nil {
		return ""
	}
	lines := strings.Split(strings.TrimSpace(string(b)), "\n")
	return strings.Join(lines[max(0, len(lines)-15):], "\n")
}

// usage is the cumulative resource usage of a process tree.
type usage struct {
	CPU     time.Duration // user and system
	PeakRSS int64         // sum of per-process peaks, in bytes
}

// clockTick is the unit of CPU times in /proc (USER_HZ).
const clockTick = 10 * time.Millisecond

// usage reads the usage of the target and its descendants from /proc.
func (p *process) usage() (usage, error) {
	procs, err := readProcs("/proc")
	if err != nil {
		return usage{}, fmt.Errorf("read CPU usage of %s: %w", p.target.Name, err)
	}
	var u usage
	for _, pid := range descendants(procs, p.cmd.Process.Pid) {
		u.CPU += procs[pid].cpu
		u.PeakRSS += peakRSS(filepath.Join("/proc", strconv.Itoa(pid), "status"))
	}
	if u.CPU == 0 && u.PeakRSS == 0 {
		return u, p.checkAlive()
	}
	return u, nil
}

type procStat struct {
	parent int
	cpu    time.Duration // includes reaped children
}

func readProcs(root string) (map[int]procStat, error) {
	entries, err := os.ReadDir(root)
	if err != nil {
		return nil, err
	}
	procs := map[int]procStat{}
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		b, err := os.ReadFile(filepath.Join(root, e.Name(), "stat"))
		if err != nil {
			continue // The process has exited.
		}
		if s, err := parseStat(string(b)); err == nil {
			procs[pid] = s
		}
	}
	return procs, nil
}

// parseStat parses /proc/<pid>/stat. The command name may contain any character, so fields are counted from the last
// parenthesis.
func parseStat(line string) (procStat, error) {
	i := strings.LastIndexByte(line, ')')
	if i < 0 {
		return procStat{}, fmt.Errorf("no command name in process stat %q", line)
	}
	f := strings.Fields(line[i+1:])
	const parent, utime, cstime = 1, 11, 14 // field indices; stime and cutime lie between utime and cstime
	if len(f) <= cstime {
		return procStat{}, fmt.Errorf("too few fields (%d) in process stat %q", len(f), line)
	}
	var s procStat
	var err error
	if s.parent, err = strconv.Atoi(f[parent]); err != nil {
		return procStat{}, fmt.Errorf("parse parent PID in %q: %w", line, err)
	}
	for _, x := range f[utime : cstime+1] {
		n, err := strconv.ParseInt(x, 10, 64)
		if err != nil {
			return procStat{}, fmt.Errorf("parse CPU time in %q: %w", line, err)
		}
		s.cpu += time.Duration(n) * clockTick
	}
	return s, nil
}

// descendants returns pid and all processes below it.
func descendants(procs map[int]procStat, pid int) []int {
	out := []int{pid}
	for i := 0; i < len(out); i++ {
		for child, s := range procs {
			if s.parent == out[i] && !slices.Contains(out, child) {
				out = append(out, child)
			}
		}
	}
	return out
}

func peakRSS(path string) int64 {
	b, err := os.ReadFile(path)
	if err != nil {
		return 0
	}
	for line := range strings.Lines(string(b)) {
		if rest, ok := strings.CutPrefix(line, "VmHWM:"); ok {
			kb, _ := strconv.ParseInt(strings.TrimSpace(strings.TrimSuffix(strings.TrimSpace(rest), "kB")), 10, 64)
			return kb << 10
		}
	}
	return 0
}

// diskUsage returns the size of all files under dir, and of the files in subdirectories with the given names.
func diskUsage(dir string, subdirs []string) (total, inSubdirs int64, err error) {
	err = filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		fi, err := e.Info()
		if err != nil {
			return err
		}
		total += fi.Size()
		rel, err := filepath.Rel(dir, path)
		if err != nil {
			return err
		}
		for _, name := range strings.Split(filepath.Dir(rel), string(filepath.Separator)) {
			if slices.Contains(subdirs, name) {
				inSubdirs += fi.Size()
				break
			}
		}
		return nil
	})
	return total, inSubdirs, err
}

// freePorts returns currently unused ports. It avoids the ephemeral range, where an outgoing connection could take a
// port while a target restarts.
func freePorts() (ports [16]int, err error) {
	const first, n = 10_000, 22_000
	count := 0
	for _, k := range rand.Perm(n) {
		l, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", first+k))
		if err != nil {
			continue
		}
		defer l.Close()
		ports[count] = first + k
		if count++; count == len(ports) {
			return ports, nil
		}
	}
	return ports, fmt.Errorf("fewer than %d free ports between %d and %d", len(ports), first, first+n-1)
}
