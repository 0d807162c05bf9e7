package distributor

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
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
	default: // zstd. Other encodings have been rejected before.
		req.decoded, err = d.unzstd(req)
	}
	if err != nil {
		return nil, fmt.Errorf("decompress %s body of %d bytes: %w", encoding, len(req.body), err)
	}
	return req.decoded, nil
}

// expectedCompressionRatio only sets the initial size of the buffer for a decompressed body.
const expectedCompressionRatio = 8

func (d *Distributor) gunzip(req *request) ([]byte, error) {
	z, _ := d.otlp.gzip.Get().(*gzip.Reader)
	if z == nil {
		z = new(gzip.Reader)
	}
	defer d.otlp.gzip.Put(z)
	if err := z.Reset(bytes.NewReader(req.body)); err != nil {
		return req.decoded, series.Errorf(series.Invalid, "invalid header: %w", err)
	}
	return readAll(z, req.decoded, expectedCompressionRatio*len(req.body), d.cfg.MaxDecodedBytes, req.memory.grow)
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
	return readAll(z, req.decoded, expectedCompressionRatio*len(req.body), d.cfg.MaxDecodedBytes, req.memory.grow)
}

// parseOTLP unmarshals an export request. It first checks the nesting depth, which the decoder does not limit, and
// reserves an estimate of the memory required, because two bytes of input can expand into a 200-byte struct.
func (d *Distributor) parseOTLP(req *request, media string, body []byte) (pmetricotlp.ExportRequest, error) {
	export := pmetricotlp.NewExportRequest()
	estimate := estimateProtoSize
	unmarshal := export.UnmarshalProto
	if media == typeJSON {
		estimate = estimateJSONSize
		unmarshal = export.UnmarshalJSON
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
	numberCost  = 8
)

// maxOTLPDepth limits message nesting, which is otherwise unbounded because attribute values are recursive.
const maxOTLPDepth = 64

// otlpMessage describes an OTLP message type, in just enough detail to walk it: by those fields that are messages.
type otlpMessage map[protowire.Number]otlpMessage

// otlpExport describes an export request. The field numbers are those of OTLP's metrics.proto, resource.proto and
// common.proto.
var otlpExport = func() otlpMessage {
	leaf := otlpMessage{} // Any message without nested messages.
	anyValue := otlpMessage{}
	keyValue := otlpMessage{2: anyValue}
	anyValue[5] = otlpMessage{1: anyValue} // ArrayValue.
	anyValue[6] = otlpMessage{1: keyValue} // KeyValueList.
	exemplar := otlpMessage{7: keyValue}
	numberPoint := otlpMessage{5: exemplar, 7: keyValue}
	metric := otlpMessage{
		5:  {1: numberPoint},                                   // Gauge.
		7:  {1: numberPoint},                                   // Sum.
		9:  {1: {8: exemplar, 9: keyValue}},                    // Histogram.
		10: {1: {1: keyValue, 8: leaf, 9: leaf, 11: exemplar}}, // ExponentialHistogram.
		11: {1: {6: leaf, 7: keyValue}},                        // Summary.
		12: keyValue,
	}
	resource := otlpMessage{1: keyValue, 3: leaf}
	scope := otlpMessage{3: keyValue}
	scopeMetrics := otlpMessage{1: scope, 2: metric}
	// Field 1000 is the deprecated predecessor of scope_metrics.
	resourceMetrics := otlpMessage{1: resource, 2: scopeMetrics, 1000: scopeMetrics}
	return otlpMessage{1: resourceMetrics}
}()

// estimateProtoSize returns the approximate number of bytes needed to unmarshal body.
func estimateProtoSize(body []byte) (int, error) {
	size, err := otlpExport.decodedSize(body, 0)
	return len(body) + size, err
}

// decodedSize fails if msg is nested too deeply or is malformed. The decoder accepts some malformed input, such as
// field numbers that overflow, so it must not see anything that has not been measured.
func (m otlpMessage) decodedSize(msg []byte, depth int) (total int, _ error) {
	if depth > maxOTLPDepth {
		return 0, fmt.Errorf("nesting depth exceeds the limit of %d", maxOTLPDepth)
	}
	for len(msg) > 0 {
		n, typ, tagSize := protowire.ConsumeTag(msg)
		if tagSize < 0 {
			return 0, protowire.ParseError(tagSize)
		}
		size := protowire.ConsumeFieldValue(n, typ, msg[tagSize:])
		if size < 0 {
			return 0, fmt.Errorf("field %d: %w", n, protowire.ParseError(size))
		}
		value := msg[tagSize : tagSize+size]
		msg = msg[tagSize+size:]

		if typ != protowire.BytesType {
			total += numberCost
			continue
		}
		content, _ := protowire.ConsumeBytes(value)
		kind, isMessage := m[n]
		if !isMessage { // A string, bytes or packed field.
			total += stringCost + numberCost*len(content) // In packed bucket counts, each byte can be a number.
			continue
		}
		nested, err := kind.decodedSize(content, depth+1)
		if err != nil {
			return 0, err
		}
		total += messageCost + nested
	}
	return total, nil
}

// estimateJSONSize is like estimateProtoSize for JSON. The decoder continues after a value of the wrong type, even in
// the middle of a string, so every byte at which it can allocate a message counts as one, wherever it is.
func estimateJSONSize(body []byte) (int, error) {
	if !json.Valid(body) {
		return 0, json.Unmarshal(body, new(any)) // This describes the fault without decoding anything.
	}
	// Allow twice the protobuf depth, because a repeated message takes two levels in JSON: an array and an object.
	if depth := jsonDepth(body); depth > 2*maxOTLPDepth {
		return 0, fmt.Errorf("nesting depth %d exceeds the limit of %d", depth, 2*maxOTLPDepth)
	}
	count := func(s string) int { return bytes.Count(body, []byte(s)) }
	messages := count("{") + count("[") + count(",") - count(",{") // ",{" starts one message, not two.
	return len(body) + messageCost*messages + stringCost*count(","), nil
}

// jsonDepth returns the greatest nesting depth of valid JSON.
func jsonDepth(body []byte) (deepest int) {
	depth := 0
	quoted := false
	for i := 0; i < len(body); i++ {
		switch c := body[i]; {
		case c == '\\':
			i++ // Skip the escaped character, which may be a quote.
		case c == '"':
			quoted = !quoted
		case quoted: // Brackets in a string do not nest.
		case c == '{' || c == '[':
			depth++
			deepest = max(deepest, depth)
		case c == '}' || c == ']':
			depth--
		}
	}
	return deepest
}
