package gossip

import (
	"encoding/binary"
	"errors"
	"maps"
	"slices"
	"time"
)

// A good-bye is gossip like all else, and a busy member can miss it: that one would wait for the other for ever. So members
// tell each other of the last ones whenever they compare what they know.

const (
	// farewellsTold is how many are told of: as many as come within a rolling restart of a large cluster.
	farewellsTold = 512
	// farewellsAge is for how long they are: who was away for longer finds out from whoever it joins.
	farewellsAge = time.Hour
)

// encodeFarewells tells of the last processes that said good-bye, the latest first:
//
//	byte     format, 1
//	for each:
//	8 bytes  process, big-endian
//	4 bytes  seconds since then, big-endian
//	text     name: a byte of length and the bytes
func encodeFarewells(left map[uint64]farewell, now time.Time) []byte {
	processes := slices.SortedFunc(maps.Keys(left), func(a, b uint64) int { return left[b].at.Compare(left[a].at) })
	b := []byte{format}
	for _, process := range processes[:min(len(processes), farewellsTold)] {
		f := left[process]
		ago := max(0, now.Sub(f.at))
		if ago > farewellsAge {
			break
		}
		b = binary.BigEndian.AppendUint64(b, process)
		b = binary.BigEndian.AppendUint32(b, uint32(ago/time.Second))
		b = append(b, byte(len(f.name)))
		b = append(b, f.name...)
	}
	return b
}

// decodeFarewells reads what encodeFarewells wrote, nothing if that is of another format or there is nothing.
func decodeFarewells(b []byte, now time.Time) (map[uint64]farewell, error) {
	if len(b) == 0 || b[0] != format {
		return nil, nil
	}
	left := map[uint64]farewell{}
	for b = b[1:]; len(b) > 0; {
		if len(b) < 13 || len(b) < 13+int(b[12]) {
			return nil, errors.New("the last good-bye is cut off")
		}
		end := 13 + int(b[12])
		ago := time.Duration(binary.BigEndian.Uint32(b[8:])) * time.Second
		left[binary.BigEndian.Uint64(b)] = farewell{string(b[13:end]), now.Add(-ago)}
		b = b[end:]
	}
	return left, nil
}
