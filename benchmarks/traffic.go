package main

import (
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"strconv"
	"time"
)

// expense is what all processes of a store have spent on something.
type expense struct {
	wall, cpu float64 // in seconds
	bytes     float64 // TCP payload between members in both directions, without gossip
	// zoneBytes is the part of bytes that members outside the first zone have served. It is the traffic between zones
	// if all distributors, queriers and rulers are in the first.
	zoneBytes float64
}

// per divides e among n operations.
func (e expense) per(n float64) expense {
	return expense{wall: e.wall / n, cpu: e.cpu / n, bytes: e.bytes / n, zoneBytes: e.zoneBytes / n}
}

func (e expense) plus(other expense) expense {
	e.wall += other.wall
	e.cpu += other.cpu
	e.bytes += other.bytes
	e.zoneBytes += other.zoneBytes
	return e
}

// without subtracts other work that has run beside e all the time.
func (e expense) without(perSecond expense) expense {
	e.cpu -= e.wall * perSecond.cpu
	e.bytes -= e.wall * perSecond.bytes
	e.zoneBytes -= e.wall * perSecond.zoneBytes
	return e
}

// spend returns what the store spends while f runs.
func (s *store) spend(ctx context.Context, f func() error) (expense, error) {
	before, err := s.receivedBytes(ctx)
	if err != nil {
		return expense{}, err
	}
	start := time.Now()
	u, err := s.during(f)
	if err != nil {
		return expense{}, fmt.Errorf("%s: %w", s.name, err)
	}
	e := expense{wall: time.Since(start).Seconds(), cpu: u.cpu.Seconds()}
	after, err := s.receivedBytes(ctx)
	if err != nil {
		return expense{}, err
	}
	for sock := range before {
		if _, open := after[sock]; !open {
			return expense{}, fmt.Errorf("%s: a connection to %s has closed, so its bytes are unknown", s.name, sock.server)
		}
	}
	for sock, total := range after {
		received := total - before[sock]
		e.bytes += received
		if zoneOf(sock.server) != zones[0] {
			e.zoneBytes += received
		}
	}
	return e, nil
}

// socket is one end of a gRPC connection.
type socket struct {
	local, peer string // addresses
	server      string // the name of the process that has accepted the connection
}

// socketLine matches a line of ss, such as "0 0 127.0.0.1:9434 127.0.0.1:40112 cubic ... bytes_received:517 ...".
var socketLine = regexp.MustCompile(`(?m)^\d+ +\d+ +(\S+) +(\S+).* bytes_received:(\d+)`)

// receivedBytes returns the kernel's counters for both ends of the store's gRPC connections. Unlike a proxy or a
// request for metrics, this costs the store nothing.
func (s *store) receivedBytes(ctx context.Context) (map[socket]float64, error) {
	cmd := exec.CommandContext(ctx, "ss", "--tcp", "--info", "--numeric", "--oneline", "state", "established")
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("list sockets with ss, from iproute2: %w", err)
	}
	received := map[socket]float64{}
	for _, match := range socketLine.FindAllStringSubmatch(string(out), -1) {
		local, peer := match[1], match[2]
		n, err := strconv.ParseFloat(match[3], 64)
		if err != nil {
			return nil, err
		}
		for _, p := range s.processes {
			if address := s.addresses[p.name+".grpc"]; address == local || address == peer {
				received[socket{local: local, peer: peer, server: p.name}] = n
			}
		}
	}
	return received, nil
}
