package gossip

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/varvedb/varve/pkg/slots"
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

// Serves reports whether the roles include one that writes or queries, and so must know of all deletions.
func (r Role) Serves() bool { return r.Writes() || r.Queries() }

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

// Meta is the metadata a member gossips about itself. It is encoded as a header and then its stringFields, each
// followed by a NUL.
type Meta struct {
	Name    string // Identifies the member across restarts and address changes.
	Zone    string // Failure domain; may be empty.
	Host    string // Physical machine; may be empty.
	Roles   Role
	State   State
	Process uint64 // Random ID chosen at startup.
	// incarnation orders processes with the same name. The live process with the highest incarnation is the member.
	// It is 0 unless the process has claimed the name.
	incarnation    uint64
	Started        time.Time // Truncated to milliseconds.
	GRPC           string    // Advertised host:port.
	HTTP           string    // Advertised host:port.
	Version        string    // Build version.
	Held           slots.Set // Slots with samples that queriers cannot yet read from the bucket.
	PendingUploads uint16    // Number of blocks awaiting upload.
	// FreshDisk is set if the ingester started with a new disk, one that it has never used to join the cluster.
	FreshDisk bool
	// DataLoss is set if the ingester lost samples before uploading them. The registry records the affected slots.
	DataLoss bool
	// Bucket is a hash of the identity of the bucket. Members with different buckets ignore each other.
	Bucket uint64
	// ReadOnly is set if the ingester is persistently rejecting writes because its disk is full.
	ReadOnly bool
	// Skewed is set while the member's clock is too far from the cluster median. It has no effect on membership.
	Skewed bool
	// Installation is the ID on the member's disk, if any. It has no effect on membership.
	Installation string
}

// header holds the fields of a Meta that have a fixed size, for package binary.
type header struct {
	Format                                uint8
	Roles                                 Role
	State                                 State
	FreshDisk, DataLoss, ReadOnly, Skewed bool
	PendingUploads                        uint16
	Process, Incarnation, Bucket          uint64
	Started                               int64 // Unix milliseconds.
	Held                                  slots.Set
}

// formatVersion is the version of the whole cluster protocol. It also covers gRPC, because a member calls only the
// processes whose metadata it has decoded. See docs/reference/compatibility.md.
const formatVersion = 4

func (s *Meta) stringFields() [7]*string {
	return [7]*string{&s.Name, &s.Zone, &s.Host, &s.GRPC, &s.HTTP, &s.Version, &s.Installation}
}

// validate returns an error if the name is invalid or the metadata cannot be encoded.
func (s *Meta) validate() error {
	excess := len(s.encode()) - memberlist.MetaMaxSize
	switch {
	case s.Name == "":
		return errors.New("node name is empty")
	case strings.Contains(s.Name, "/"): // Memberlist knows a process as "<node name>/<process ID>".
		return fmt.Errorf("node name %q contains a slash", s.Name)
	case strings.Contains(s.Name+s.Zone+s.Host, "\x00"):
		return fmt.Errorf("name, zone or host of node %q contains a NUL", s.Name)
	case excess > 0:
		return fmt.Errorf("name, zone, host, addresses and version of node %s are too long by %d bytes", s.Name, excess)
	}
	return nil
}

func (s *Meta) encode() []byte {
	b, _ := binary.Append(nil, binary.BigEndian, header{ // This fails only if the size of a type is not fixed.
		Format: formatVersion, Roles: s.Roles, State: s.State, Held: s.Held, PendingUploads: s.PendingUploads,
		FreshDisk: s.FreshDisk, DataLoss: s.DataLoss, ReadOnly: s.ReadOnly, Skewed: s.Skewed,
		Process: s.Process, Incarnation: s.incarnation, Bucket: s.Bucket, Started: s.Started.UnixMilli(),
	})
	for _, t := range s.stringFields() {
		b = append(b, *t...)
		b = append(b, 0)
	}
	return b
}

// decode is the inverse of encode. It ignores trailing bytes so that later versions can append fields.
func decode(b []byte) (Meta, error) {
	if len(b) > 0 && b[0] != formatVersion {
		return Meta{}, fmt.Errorf("it speaks version %d of the cluster protocol, but this release speaks version %d",
			b[0], formatVersion)
	}
	var h header
	n, err := binary.Decode(b, binary.BigEndian, &h)
	if err != nil {
		return Meta{}, fmt.Errorf("metadata of %d bytes is too short", len(b))
	}
	s := Meta{
		Roles: h.Roles, State: h.State, Held: h.Held, PendingUploads: h.PendingUploads,
		FreshDisk: h.FreshDisk, DataLoss: h.DataLoss, ReadOnly: h.ReadOnly, Skewed: h.Skewed,
		Process: h.Process, incarnation: h.Incarnation, Bucket: h.Bucket, Started: time.UnixMilli(h.Started),
	}
	rest := string(b[n:])
	for _, t := range s.stringFields() {
		var complete bool
		*t, rest, complete = strings.Cut(rest, "\x00")
		if !complete {
			return s, fmt.Errorf("truncated metadata for member %q", s.Name)
		}
	}
	return s, s.validate()
}
