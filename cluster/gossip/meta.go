package gossip

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/varvedb/varve/pkg/slots"
)

// Role is a set of the roles that one process has.
type Role uint8

// The roles.
const (
	Distributor Role = 1 << iota
	Ingester
	Querier
	Compactor
)

var roleNames = []string{"distributor", "ingester", "querier", "compactor"}

// Has tells whether r has all roles of o.
func (r Role) Has(o Role) bool { return r&o == o }

// String names the roles, separated by commas.
func (r Role) String() string {
	var names []string
	for i, name := range roleNames {
		if r&(1<<i) != 0 {
			names = append(names, name)
		}
	}
	return strings.Join(names, ",")
}

// ParseRole is the inverse of String.
func ParseRole(text string) (Role, error) {
	var r Role
next:
	for _, name := range strings.Split(text, ",") {
		for i, known := range roleNames {
			if strings.TrimSpace(name) == known {
				r |= 1 << i
				continue next
			}
		}
		return 0, fmt.Errorf("role %q is none of %s", name, strings.Join(roleNames, ", "))
	}
	return r, nil
}

// State is what a member says about itself.
type State uint8

// A member goes through its states in this order.
const (
	Starting State = iota // it replays its log, and answers nothing yet
	Active
	Leaving // it takes no new series, and will be gone for good
	Left    // it is gone for good, and has nothing that is not in the bucket
)

// String names the state.
func (s State) String() string {
	switch s {
	case Starting:
		return "starting"
	case Active:
		return "active"
	case Leaving:
		return "leaving"
	case Left:
		return "left"
	}
	return fmt.Sprintf("state %d", uint8(s))
}

// Self is what a member tells the others about itself. All of it fits into the
// 512 bytes that memberlist carries for each member:
//
//	byte     format, 1
//	byte     roles
//	byte     state; added to it: 64 fresh, 128 lost
//	8 bytes  process, big-endian, as the two below
//	8 bytes  generation
//	8 bytes  started, Unix ms
//	128      held slots, see slots.Set
//	6 texts  name, zone, host, gRPC address, HTTP address, version: each a byte of length and
//	         the bytes
//	2 bytes  blocks that are not in the bucket yet, big-endian, at most 65,535; may be missing
//	4 bytes  0, which earlier versions read; may be missing
//	8 bytes  rival, big-endian; may be missing
//	byte     flags: 1 refuses; may be missing
type Self struct {
	Name    string // identity, for good; addresses change
	Zone    string // what fails together; may be empty
	Host    string // the machine; may be empty
	Roles   Role   //
	State   State  //
	Process uint64 // drawn at random when a process begins
	// Generation tells the processes under one name apart: of those alive the greatest counts.
	Generation uint64
	Started    time.Time // to the millisecond
	GRPC       string    // host:port at which others reach it
	HTTP       string    // likewise
	Version    string    // of the program
	Held       slots.Set // slots of which it has samples that are not in the bucket for all to see
	Pending    uint16    // blocks that are not in the bucket yet
	// Fresh: while it starts it has no samples at all, as it never had any.
	Fresh bool
	// Lost: it had samples that were not in the bucket, and lost them with its disk. The registry knows of which slots.
	Lost bool
	// Rival is another process under its name, 0 if there is none: one that began before it, and has to end; or, of one that ends, the one that it gave
	// way to. Who finds itself there knows that both live: what is still told of a process that is gone names none that began after it.
	Rival uint64
	// Refuses: it is at work, and has taken no writes for a while, as its disk is full.
	Refuses bool
}

// Flags beside the state.
const (
	fresh     = 1 << 6
	lost      = 1 << 7
	stateBits = fresh - 1
)

// refuses is a flag behind all else: those beside the state would be taken for one by older versions.
const refuses = 1

const (
	format   = 1
	maxBytes = 512 // memberlist.MetaMaxSize
	fixed    = 3 + 3*8 + slots.SetBytes
	last     = 2 + 4 + 8 + 1 // behind the texts
)

func (s *Self) texts() [6]*string {
	return [6]*string{&s.Name, &s.Zone, &s.Host, &s.GRPC, &s.HTTP, &s.Version}
}

// Validate returns why s cannot be told to others.
func (s *Self) Validate() error {
	if s.Name == "" {
		return errors.New("the node has no name")
	}
	if strings.ContainsAny(s.Name, "/\x00") {
		return fmt.Errorf("node name %q contains a slash or a NUL", s.Name)
	}
	n := fixed + last
	for _, t := range s.texts() {
		if len(*t) > 255 {
			return fmt.Errorf("%q... of node %s has %d bytes, 255 are allowed", (*t)[:32], s.Name, len(*t))
		}
		n += 1 + len(*t)
	}
	if n > maxBytes {
		return fmt.Errorf("name, zone, host, addresses and version of node %s take %d bytes together, %d are allowed", s.Name, n-fixed-last, maxBytes-fixed-last)
	}
	return nil
}

// youngerThan orders the processes under one name the same way for all: by when they began, and those of the same moment by their numbers.
func (s *Self) youngerThan(o *Self) bool {
	return cmp.Or(s.Started.Compare(o.Started), cmp.Compare(s.Process, o.Process)) > 0
}

// encode appends s, which is valid, to dst.
func (s *Self) encode(dst []byte) []byte {
	state := byte(s.State)
	if s.Fresh {
		state |= fresh
	}
	if s.Lost {
		state |= lost
	}
	dst = append(dst, format, byte(s.Roles), state)
	dst = binary.BigEndian.AppendUint64(dst, s.Process)
	dst = binary.BigEndian.AppendUint64(dst, s.Generation)
	dst = binary.BigEndian.AppendUint64(dst, uint64(s.Started.UnixMilli()))
	dst = s.Held.Append(dst)
	for _, t := range s.texts() {
		dst = append(dst, byte(len(*t)))
		dst = append(dst, *t...)
	}
	dst = binary.BigEndian.AppendUint16(dst, s.Pending)
	dst = append(dst, 0, 0, 0, 0)
	dst = binary.BigEndian.AppendUint64(dst, s.Rival)
	if s.Refuses {
		return append(dst, refuses)
	}
	return append(dst, 0)
}

// decode reads what encode wrote. What a later version appends is left alone.
func decode(b []byte) (Self, error) {
	var s Self
	if len(b) < fixed {
		return s, fmt.Errorf("%d bytes about a member, at least %d are needed", len(b), fixed)
	}
	if b[0] != format {
		return s, fmt.Errorf("format %d of what a member says is unknown", b[0])
	}
	s.Roles, s.State, s.Fresh, s.Lost = Role(b[1]), State(b[2]&stateBits), b[2]&fresh != 0, b[2]&lost != 0
	s.Process, s.Generation = binary.BigEndian.Uint64(b[3:]), binary.BigEndian.Uint64(b[11:])
	s.Started = time.UnixMilli(int64(binary.BigEndian.Uint64(b[19:])))
	s.Held, _ = slots.Decode(b[27:fixed])
	b = b[fixed:]
	for _, t := range s.texts() {
		if len(b) == 0 || len(b) < 1+int(b[0]) {
			return s, fmt.Errorf("what member %q says is cut short", s.Name)
		}
		end := 1 + int(b[0])
		*t, b = string(b[1:end]), b[end:]
	}
	if len(b) >= 2 {
		s.Pending = binary.BigEndian.Uint16(b)
	}
	if len(b) >= 2+4+8 {
		s.Rival = binary.BigEndian.Uint64(b[2+4:])
	}
	if len(b) >= last {
		s.Refuses = b[2+4+8]&refuses != 0
	}
	return s, s.Validate()
}
