package gossip

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"net/netip"
	"time"

	"github.com/hashicorp/memberlist"
)

// message is a request or a response, sent over its own TCP connection to the recipient's gossip port.
type message struct {
	ID       uint64          `json:"id"`
	To       uint64          `json:"to,omitempty"`       // Process ID of a request's recipient.
	ReplyTo  string          `json:"reply_to,omitempty"` // Gossip address of the caller. Empty in a response.
	Request  json.RawMessage `json:"request,omitempty"`
	Response json.RawMessage `json:"response,omitempty"`
	Error    string          `json:"error,omitempty"`
}

// callTimeout limits both the wait for a response and the handler.
const callTimeout = 10 * time.Second

// Call passes a JSON request to the Config.Handle function of m and returns its result. It reaches members of every
// role, whereas only some serve gRPC, but it is meant for infrequent requests.
func (g *Gossip) Call(ctx context.Context, m Member, request []byte) ([]byte, error) {
	if !m.Alive {
		return nil, errors.New("unreachable")
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	id, result := rand.Uint64(), make(chan message, 2)
	g.calls.Store(id, result)
	defer g.calls.Delete(id)
	go func() { // Sending ignores ctx.
		if err := g.send(m.address, message{ID: id, To: m.Process, ReplyTo: g.address, Request: request}); err != nil {
			result <- message{Error: err.Error()}
		}
	}()
	select {
	case msg := <-result:
		if msg.Error != "" {
			return nil, errors.New(msg.Error)
		}
		return msg.Response, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (g *Gossip) send(address string, msg message) error {
	addr, err := netip.ParseAddrPort(address)
	if err != nil {
		return err
	}
	data, err := json.Marshal(msg)
	if err != nil {
		return err
	}
	return g.list.SendReliable(&memberlist.Node{Addr: addr.Addr().AsSlice(), Port: addr.Port()}, data)
}

// NotifyMsg handles the requests and responses of Call.
func (d delegate) NotifyMsg(data []byte) {
	var msg message
	if err := json.Unmarshal(data, &msg); err != nil {
		d.g.invalidMessages.Inc()
		return
	}
	if msg.ReplyTo != "" {
		go d.g.respond(msg)
	} else if result, ok := d.g.calls.LoadAndDelete(msg.ID); ok {
		result.(chan message) <- msg
	}
}

func (g *Gossip) respond(request message) {
	g.mu.Lock()
	started, self := g.started, g.self.Process
	g.mu.Unlock()
	if !started || g.cfg.Handle == nil {
		return
	}
	ctx, cancel := context.WithTimeout(g.ctx, callTimeout)
	defer cancel()
	response := message{ID: request.ID}
	var err error
	if request.To != self {
		response.Error = "its address now belongs to another process"
	} else if response.Response, err = g.cfg.Handle(ctx, request.Request); err != nil {
		response.Error = err.Error()
	}
	if err := g.send(request.ReplyTo, response); err != nil {
		g.log.Warn("failed to respond to member", "address", request.ReplyTo, "err", err)
	}
}
