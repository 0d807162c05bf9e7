package gossip

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/varvedb/varve/cluster/slots"
)

// Role is a bit set of process roles.
type Role uint8

// Process roles.
const (
	Distributor Role = 1 << iota
	Ingester
	Querier
	Compactor
	Ruler
)

var roleNames = []string{"distributor", "ingester", "querier", "compactor", "ruler"}

// Has reports whether r includes every role in o.
func (r Role) Has(o Role) bool { return r&o == o }

// Queries reports whether the roles include one that runs queries.
func (r Role) Queries() bool { return r&(Querier|Ruler) != 0 }

// Writes reports whether the roles include one that writes to ingesters.
func (r Role) Writes() bool { return r&(Distributor|Ruler) != 0 }

// String returns the comma-separated role names.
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
	for name := range strings.SplitSeq(text, ",") {
		i := slices.Index(roleNames, strings.TrimSpace(name))
		if i < 0 {
			return 0, fmt.Errorf("invalid role %q: must be one of %s", name, strings.Join(roleNames, ", "))
		}
		r |= 1 << i
	}
	return r, nil
}

// State is a member's self-reported lifecycle state.
type State uint8

// Member states, in lifecycle order.
const (
	Starting State = iota // Replaying the WAL or restarting; not serving.
	Active
	Leaving // Is assigned no new writes and is uploading its data.
	Left    // Permanently gone, with all data uploaded.
)

// String implements fmt.Stringer.
func (s State) String() string {
	if s <= Left {
		return [...]string{Starting: "starting", Active: "active", Leaving: "leaving", Left: "left"}[s]
	}
	return fmt.Sprintf("state %d", uint8(s))
}

// Meta is the metadata a member gossips about itself. Its encoding must fit memberlist's limit of 512 bytes. Integers
// are big-endian.
//
//	1 byte     format version (1)
//	1 byte     Roles
//	1 byte     State, with 0x40 set for FreshDisk and 0x80 for DataLoss
//	8 bytes    Process
//	8 bytes    generation
//	8 bytes    Started, in Unix milliseconds
//	128 bytes  Held, see slots.Set
//	6 strings  Name, Zone, Host, GRPC, HTTP and Version, each prefixed with a length byte
//	2 bytes    PendingUploads
//	8 bytes    Bucket
//	1 byte     flags: 0x01 for ReadOnly
type Meta struct {
	Name    string // Identifies the member across restarts and address changes.
	Zone    string // Failure domain; may be empty.
	Host    string // Physical machine; may be empty.
	Roles   Role
	State   State
	Process uint64 // Random ID chosen at startup.
	// generation orders processes with the same name. The live process with the highest generation is the member.
	// It is 0 unless the process has claimed the name.
	generation     uint64
	Started        time.Time // Truncated to milliseconds.
	GRPC           string    // Advertised host:port.
	HTTP           string    // Advertised host:port.
	Version        string    // Build version.
	Held           slots.Set // Slots (shards) with samples that queriers cannot yet read from the bucket.
	PendingUploads uint16    // Number of blocks awaiting upload.
	// FreshDisk is set if the ingester started with a new disk, one that it has never used to join the cluster.
	FreshDisk bool
	// DataLoss is set if the ingester lost samples before uploading them. The registry records the affected slots.
	DataLoss bool
	// Bucket is a hash of the identity of the bucket. Members with different buckets ignore each other.
	Bucket uint64
	// ReadOnly is set if the ingester is persistently rejecting writes because its disk is full.
	ReadOnly bool
}

// Flags in the encoded State byte.
const (
	flagFreshDisk = 1 << 6
	flagDataLoss  = 1 << 7
	stateMask     = flagFreshDisk - 1
)

// flagReadOnly is a bit of the trailing flags byte.
const flagReadOnly = 1

const (
	formatVersion = 1
	maxBytes      = 512 // memberlist.MetaMaxSize
	headerSize    = 3 + 3*8 + slots.SetBytes
	trailerSize   = 2 + 8 + 1
)

func (s *Meta) stringFields() [6]*string {
	return [6]*string{&s.Name, &s.Zone, &s.Host, &s.GRPC, &s.HTTP, &s.Version}
}

// validate returns an error if the name is invalid or the metadata is too large to encode.
func (s *Meta) validate() error {
	if s.Name == "" {
		return errors.New("node name is empty")
	}
	if strings.ContainsAny(s.Name, "/\x00") {
		return fmt.Errorf("node name %q contains a slash or a NUL", s.Name)
	}
	n := headerSize + trailerSize
	for _, t := range s.stringFields() {
		if len(*t) > 255 {
			return fmt.Errorf("value %q... of node %s is too long: %d bytes, limit 255", (*t)[:32], s.Name, len(*t))
		}
		n += 1 + len(*t)
	}
	if n > maxBytes {
		return fmt.Errorf("name, zone, host, addresses and version of node %s are too long: %d bytes, limit %d",
			s.Name, n-headerSize-trailerSize, maxBytes-headerSize-trailerSize)
	}
	return nil
}

func (s *Meta) claimed() bool { return s.generation != 0 }

// precedes reports whether s has a better claim to a name than o: it alone has claimed the name, or else it alone is
// past starting, or else it started first. The process ID breaks ties, so all members agree on the order.
func (s *Meta) precedes(o *Meta) bool {
	if s.claimed() != o.claimed() {
		return s.claimed()
	}
	if (s.State == Starting) != (o.State == Starting) {
		return o.State == Starting
	}
	return cmp.Or(s.Started.Compare(o.Started), cmp.Compare(s.Process, o.Process)) < 0
}

// encode appends the encoding of s to dst. s must be valid.
func (s *Meta) encode(dst []byte) []byte {
	state := byte(s.State)
	if s.FreshDisk {
		state |= flagFreshDisk
	}
	if s.DataLoss {
		state |= flagDataLoss
	}
	dst = append(dst, formatVersion, byte(s.Roles), state)
	dst = binary.BigEndian.AppendUint64(dst, s.Process)
	dst = binary.BigEndian.AppendUint64(dst, s.generation)
	dst = binary.BigEndian.AppendUint64(dst, uint64(s.Started.UnixMilli()))
	dst = s.Held.Append(dst)
	for _, t := range s.stringFields() {
		dst = append(dst, byte(len(*t)))
		dst = append(dst, *t...)
	}
	dst = binary.BigEndian.AppendUint16(dst, s.PendingUploads)
	dst = binary.BigEndian.AppendUint64(dst, s.Bucket)
	if s.ReadOnly {
		return append(dst, flagReadOnly)
	}
	return append(dst, 0)
}

// decode is the inverse of encode. It ignores trailing bytes so that later versions can append fields.
func decode(b []byte) (Meta, error) {
	var s Meta
	if len(b) < headerSize {
		return s, fmt.Errorf("metadata too short: got %d bytes, need at least %d", len(b), headerSize)
	}
	if b[0] != formatVersion {
		return s, fmt.Errorf("unknown metadata format %d", b[0])
	}
	s.Roles, s.State = Role(b[1]), State(b[2]&stateMask)
	s.FreshDisk, s.DataLoss = b[2]&flagFreshDisk != 0, b[2]&flagDataLoss != 0
	s.Process, s.generation = binary.BigEndian.Uint64(b[3:]), binary.BigEndian.Uint64(b[11:])
	s.Started = time.UnixMilli(int64(binary.BigEndian.Uint64(b[19:])))
	s.Held, _ = slots.Decode(b[27:headerSize])
	b = b[headerSize:]
	for _, t := range s.stringFields() {
		if len(b) == 0 || len(b) < 1+int(b[0]) {
			return s, fmt.Errorf("truncated metadata for member %q", s.Name)
		}
		end := 1 + int(b[0])
		*t, b = string(b[1:end]), b[end:]
	}
	if len(b) < trailerSize {
		return s, fmt.Errorf("truncated metadata for member %q", s.Name)
	}
	s.PendingUploads = binary.BigEndian.Uint16(b)
	s.Bucket = binary.BigEndian.Uint64(b[2:])
	s.ReadOnly = b[2+8]&flagReadOnly != 0
	return s, s.validate()
}
