package distributor

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"sync"

	"github.com/klauspost/compress/zstd"
	"go.opentelemetry.io/collector/pdata/pmetric/pmetricotlp"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/varvedb/varve/pkg/remotewrite"
	"github.com/varvedb/varve/pkg/series"
)

type otlpDecoder struct {
	gzip sync.Pool // Of *gzip.Reader.
	zstd sync.Pool // Of *zstd.Decoder.
}

// decompressOTLP returns req's decompressed body, which is limited to MaxDecodedBytes.
func (d *Distributor) decompressOTLP(req *request, encoding string) (_ []byte, err error) {
	switch encoding {
	case "":
		if len(req.body) > d.cfg.MaxDecodedBytes {
			return nil, tooLarge(int64(len(req.body)), d.cfg.MaxDecodedBytes)
		}
		return req.body, nil
	case "gzip":
		req.decoded, err = d.gunzip(req)
	default:
		req.decoded, err = d.unzstd(req)
	}
	if err != nil {
		return nil, fmt.Errorf("decompress %s body of %d bytes: %w", encoding, len(req.body), err)
	}
	return req.decoded, nil
}

func (d *Distributor) gunzip(req *request) ([]byte, error) {
	z, _ := d.otlp.gzip.Get().(*gzip.Reader)
	if z == nil {
		z = new(gzip.Reader)
	}
	defer d.otlp.gzip.Put(z)
	if err := z.Reset(bytes.NewReader(req.body)); err != nil {
		return req.decoded, series.Errorf(series.Invalid, "invalid header: %w", err)
	}
	return readAll(z, req.decoded, 8*len(req.body), d.cfg.MaxDecodedBytes, req.memory.grow)
}

// maxZstdWindow limits the window size that a zstd frame can request, and thus the decoder's memory.
const maxZstdWindow = 8 << 20

func (d *Distributor) unzstd(req *request) ([]byte, error) {
	z, _ := d.otlp.zstd.Get().(*zstd.Decoder)
	if z == nil {
		var err error
		// With a concurrency of 1 the decoder starts no goroutines, so it does not need to be closed.
		z, err = zstd.NewReader(nil,
			zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true), zstd.WithDecoderMaxWindow(maxZstdWindow))
		if err != nil {
			return nil, series.Errorf(series.Internal, "create decoder: %w", err)
		}
	}
	defer func() {
		_ = z.Reset(nil) // Drop the reference to the body.
		d.otlp.zstd.Put(z)
	}()
	if err := req.memory.grow(maxZstdWindow); err != nil {
		return req.decoded, err
	}
	if err := z.Reset(bytes.NewReader(req.body)); err != nil {
		return req.decoded, series.Errorf(series.Invalid, "invalid header: %w", err)
	}
	return readAll(z, req.decoded, 8*len(req.body), d.cfg.MaxDecodedBytes, req.memory.grow)
}

// parseOTLP unmarshals an export request. It first checks the nesting depth, which the decoder does not limit, and
// reserves an estimate of the memory required, because two bytes of input can expand into a 200-byte struct.
func (d *Distributor) parseOTLP(req *request, media string, body []byte) (pmetricotlp.ExportRequest, error) {
	export := pmetricotlp.NewExportRequest()
	estimate, unmarshal := estimateProtoSize, export.UnmarshalProto
	if media == typeJSON {
		estimate, unmarshal = estimateJSONSize, export.UnmarshalJSON
	}
	cost, err := estimate(body)
	if err != nil {
		return export, series.Errorf(series.Invalid, "decode OTLP export of %d bytes: %w", len(body), err)
	}
	if cost > d.cfg.MaxRequestBytes {
		return export, series.Errorf(series.Invalid,
			"decode OTLP export of %d bytes: needs about %d bytes of memory, limit is %d: %w",
			len(body), cost, d.cfg.MaxRequestBytes, remotewrite.ErrTooLarge)
	}
	if err := req.memory.grow(cost); err != nil {
		return export, err
	}
	if err := unmarshal(body); err != nil {
		return export, series.Errorf(series.Invalid, "decode OTLP export of %d bytes: %w", len(body), err)
	}
	return export, nil
}

// Approximate decoded sizes, in bytes.
const (
	messageCost = 256
	stringCost  = 24
)

// maxOTLPDepth limits message nesting, which is otherwise unbounded because attribute values are recursive.
const maxOTLPDepth = 64

// otlpKind identifies an OTLP message type, in just enough detail to walk its nested messages.
type otlpKind uint8

const (
	otlpLeaf otlpKind = iota // A message without nested messages.
	otlpExport
	otlpResourceMetrics
	otlpResource
	otlpScopeMetrics
	otlpScope
	otlpMetric
	otlpPoints // Gauge, Sum, Histogram, etc., which all have their data points in field 1.
	otlpPoint
	otlpExemplar
	otlpKeyValue
	otlpAnyValue
	otlpValues // ArrayValue.
	otlpMap    // KeyValueList.
	otlpString // A string, bytes or packed field.
)

// fieldKind returns the type of the length-delimited field n in a message of type k. Field numbers are those of OTLP's
// metrics.proto, resource.proto and common.proto.
//
// The four data point types share otlpPoint. Some of their field numbers denote a message in one type and a packed
// field in another. Misreading a packed field as a message merely ends the walk of that field early.
func (k otlpKind) fieldKind(n protowire.Number) otlpKind {
	switch {
	case k == otlpExport && n == 1:
		return otlpResourceMetrics
	case k == otlpResourceMetrics && n == 1:
		return otlpResource
	case k == otlpResourceMetrics && (n == 2 || n == 1000):
		return otlpScopeMetrics
	case k == otlpScopeMetrics && n == 1:
		return otlpScope
	case k == otlpScopeMetrics && n == 2:
		return otlpMetric
	case k == otlpMetric && (n == 5 || n == 7 || n == 9 || n == 10 || n == 11):
		return otlpPoints
	case k == otlpPoints && n == 1:
		return otlpPoint
	case k == otlpPoint && (n == 5 || n == 8 || n == 11):
		return otlpExemplar
	case k == otlpResource && n == 1,
		k == otlpScope && n == 3,
		k == otlpMetric && n == 12,
		k == otlpPoint && (n == 1 || n == 7 || n == 9),
		k == otlpExemplar && n == 7,
		k == otlpMap && n == 1:
		return otlpKeyValue
	case k == otlpKeyValue && n == 2, k == otlpValues && n == 1:
		return otlpAnyValue
	case k == otlpAnyValue && n == 5:
		return otlpValues
	case k == otlpAnyValue && n == 6:
		return otlpMap
	case k == otlpResource && n == 3, k == otlpPoint && n == 6:
		return otlpLeaf
	}
	return otlpString
}

// estimateProtoSize returns the approximate number of bytes needed to unmarshal body.
func estimateProtoSize(body []byte) (int, error) {
	e := sizeEstimator{total: len(body)}
	if !e.walk(otlpExport, body, 0) {
		return 0, fmt.Errorf("nesting depth exceeds the limit of %d", maxOTLPDepth)
	}
	return e.total, nil
}

type sizeEstimator struct{ total int }

// walk adds the decoded size of msg to the total. It stops at malformed protobuf, where the decoder will stop too. It
// returns false if msg is nested too deeply.
func (e *sizeEstimator) walk(k otlpKind, msg []byte, depth int) bool {
	if depth > maxOTLPDepth {
		return false
	}
	for len(msg) > 0 {
		n, typ, size := protowire.ConsumeTag(msg)
		if size < 0 {
			return true
		}
		msg = msg[size:]
		if typ != protowire.BytesType {
			if size = protowire.ConsumeFieldValue(n, typ, msg); size < 0 {
				return true
			}
			msg = msg[size:]
			e.total += 8
			continue
		}
		content, size := protowire.ConsumeBytes(msg)
		if size < 0 {
			return true
		}
		msg = msg[size:]
		switch kind := k.fieldKind(n); {
		case kind == otlpString || k == otlpLeaf:
			// In packed bucket counts, one byte can decode to eight.
			e.total += stringCost + 8*len(content)
		default:
			e.total += messageCost
			if !e.walk(kind, content, depth+1) {
				return false
			}
		}
	}
	return true
}

// estimateJSONSize is like estimateProtoSize for JSON. It counts objects and arrays as messages.
func estimateJSONSize(body []byte) (int, error) {
	total, depth, maxDepth := len(body), 0, 0
	quoted := false
	for i := 0; i < len(body); i++ {
		switch c := body[i]; {
		case quoted:
			switch c {
			case '\\':
				i++
			case '"':
				quoted = false
			}
		case c == '"':
			quoted = true
			total += stringCost
		case c == '{' || c == '[':
			depth++
			maxDepth = max(maxDepth, depth)
			total += messageCost
		case c == '}' || c == ']':
			depth--
		case c == ',':
			total += stringCost
		}
	}
	// Allow twice the protobuf depth, because a repeated message takes two levels in JSON: an array and an object.
	if maxDepth > 2*maxOTLPDepth {
		return 0, fmt.Errorf("nesting depth %d exceeds the limit of %d", maxDepth, 2*maxOTLPDepth)
	}
	return total, nil
}
