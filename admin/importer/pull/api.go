package pull

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/storage/remote"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/varvedb/varve/blocks/block"
	"github.com/varvedb/varve/pkg/httpapi"
)

// API is a way to read raw samples.
type API struct {
	Name   string
	Caveat string        // What an import through this API loses, or "".
	Window time.Duration // The longest time range of a request. It divides a day.

	read func(*Client, context.Context, block.Selector, block.TimeRange, Sink) error
}

// apis returns the supported APIs, the most faithful first.
func apis() []API {
	return []API{
		{Name: "remote read", Window: 2 * time.Hour, read: (*Client).remoteRead},
		{
			Name: "VictoriaMetrics' export API", Window: 2 * time.Hour, read: (*Client).export,
			Caveat: "VictoriaMetrics exports NaN and staleness markers alike, so both are imported as staleness markers",
		},
		{
			Name: "the query API", Window: 15 * time.Minute, read: (*Client).query, // The server buffers the whole result.
			Caveat: "the query API returns no staleness markers, so each series seems to last a few minutes longer; " +
				"if the source is Prometheus itself, it also omits the external labels, which --label adds",
		},
	}
}

// maxMessageBytes limits a frame of remote read, a line of an export, and the response to a query.
const maxMessageBytes = 128 << 20

// remoteRead uses the streamed responses of https://prometheus.io/docs/prometheus/latest/querying/remote_read_api/.
// Prometheus' own client hides the status code, and reads only the first series of a frame.
func (c *Client) remoteRead(ctx context.Context, selector block.Selector, tr block.TimeRange, sink Sink) error {
	query, err := remote.ToQuery(tr.From, tr.MaxTime(), selector, nil)
	if err != nil {
		return err
	}
	streamed := []prompb.ReadRequest_ResponseType{prompb.ReadRequest_STREAMED_XOR_CHUNKS}
	encoded, err := (&prompb.ReadRequest{Queries: []*prompb.Query{query}, AcceptedResponseTypes: streamed}).Marshal()
	if err != nil {
		return err
	}
	body, err := c.send(ctx, request{
		endpoint: "read", body: string(snappy.Encode(nil, encoded)), accept: "application/x-streamed-protobuf",
		header: http.Header{
			"Content-Type": {"application/x-protobuf"}, "Content-Encoding": {"snappy"},
			"X-Prometheus-Remote-Read-Version": {"0.1.0"},
		},
	})
	if err != nil {
		return err
	}
	defer body.Close()

	// ChunkedReader also returns io.EOF within a frame, so look for the end in the buffer, which it shares.
	buffered := bufio.NewReader(body)
	frames := remote.NewChunkedReader(buffered, maxMessageBytes, nil)
	builder := labels.NewScratchBuilder(0)
	for {
		_, err := buffered.Peek(1)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("read response: %w", err)
		}
		var frame prompb.ChunkedReadResponse
		if err := frames.NextProto(&frame); err != nil {
			return fmt.Errorf("read response: %w", err)
		}
		for _, s := range frame.ChunkedSeries {
			if err := addChunks(ctx, sink, s.ToLabels(&builder, nil), s.Chunks); err != nil {
				return err
			}
		}
	}
}

func addChunks(ctx context.Context, sink Sink, ls labels.Labels, chunks []prompb.Chunk) error {
	var it chunkenc.Iterator
	for _, c := range chunks {
		chunk, err := chunkenc.FromData(chunkenc.Encoding(c.Type), c.Data)
		if err != nil {
			return fmt.Errorf("decode %s: %w", ls, err)
		}
		it = chunk.Iterator(it)
		if err := sink.Add(ctx, ls, it); err != nil {
			return err
		}
	}
	return nil
}

// secondBefore and secondAfter widen a range, because servers differ in how they round it, and in whether they include
// its ends. The Sink ignores the extra samples.
func secondBefore(ms int64) string { return strconv.FormatInt(ms/1000-1, 10) }
func secondAfter(ms int64) string  { return strconv.FormatInt(ms/1000+1, 10) }

// export reads VictoriaMetrics' JSON lines, which have one series each.
func (c *Client) export(ctx context.Context, selector block.Selector, tr block.TimeRange, sink Sink) error {
	body, err := c.send(ctx, formRequest("export", "application/stream+json", url.Values{
		"match[]": {selector.String()}, "start": {secondBefore(tr.From)}, "end": {secondAfter(tr.To)},
		"deny_partial_response": {"1"},
	}))
	if err != nil {
		return err
	}
	defer body.Close()
	lines := bufio.NewScanner(body)
	builder := labels.NewScratchBuilder(0)
	lines.Buffer(nil, maxMessageBytes)
	for lines.Scan() {
		metric, points, err := parseExportLine(lines.Text())
		if err != nil { // The line may be an error message that the server sent mid-response, so quote it.
			return fmt.Errorf("read %.300q: %w", lines.Text(), err)
		}
		if err := sink.Add(ctx, toLabels(&builder, metric), iterate(points)); err != nil {
			return err
		}
	}
	return lines.Err()
}

// parseExportLine parses {"metric":{...},"values":[...],"timestamps":[...]}. That is not always JSON, because older
// versions write NaN and +Inf without quotes.
func parseExportLine(line string) (metric map[string]string, points []promql.FPoint, _ error) {
	head, rest, _ := strings.Cut(line, `,"values":[`) // In a label, the quotes would be escaped.
	valueList, rest, _ := strings.Cut(rest, `],"timestamps":[`)
	timeList, isComplete := strings.CutSuffix(rest, "]}")
	values := strings.Split(valueList, ",")
	times := strings.Split(timeList, ",")
	if !isComplete || len(values) != len(times) {
		return nil, nil, errors.New("not an exported series")
	}
	if err := json.Unmarshal([]byte(strings.TrimPrefix(head, `{"metric":`)), &metric); err != nil || timeList == "" {
		return metric, nil, err
	}
	points = make([]promql.FPoint, len(times))
	for i := range points {
		t, timeErr := strconv.ParseInt(times[i], 10, 64)
		v, valueErr := parseExportValue(values[i])
		if err := errors.Join(timeErr, valueErr); err != nil {
			return nil, nil, err
		}
		points[i] = promql.FPoint{T: t, F: v}
	}
	return metric, points, nil
}

// parseExportValue takes every NaN for a staleness marker, because the export does not tell them apart.
func parseExportValue(text string) (float64, error) {
	if text == "null" || text == "NaN" {
		return math.Float64frombits(value.StaleNaN), nil
	}
	return strconv.ParseFloat(strings.Trim(text, `"`), 64)
}

// query evaluates a range selector, which returns raw samples. Its range has two extra seconds, so that it reaches from
// secondBefore(tr.From) to secondAfter(tr.To).
func (c *Client) query(ctx context.Context, selector block.Selector, tr block.TimeRange, sink Sink) error {
	body, err := c.send(ctx, formRequest("query", "application/json", url.Values{
		"query": {fmt.Sprintf("%s[%ds]", selector, tr.To/1000-tr.From/1000+2)}, "time": {secondAfter(tr.To)},
		"dedup": {"false"}, "partial_response": {"false"}, "max_source_resolution": {"0s"}, // For Thanos.
		"deny_partial_response": {"1"}, // For VictoriaMetrics.
	}))
	if err != nil {
		return err
	}
	defer body.Close()

	var resp struct {
		httpapi.Response[struct {
			ResultType string
			Result     []struct {
				Metric     map[string]string
				Values     []model.SamplePair
				Histograms []json.RawMessage
			}
		}]
		IsPartial bool // From a VictoriaMetrics cluster.
	}
	switch err := json.NewDecoder(http.MaxBytesReader(nil, body, maxMessageBytes)).Decode(&resp); {
	case errors.As(err, new(*http.MaxBytesError)):
		// Report it like a limit of the server, so that the client divides the request; see mayBeTooLarge.
		return statusError{code: http.StatusRequestEntityTooLarge, message: "the response is too large"}
	case err != nil:
		return fmt.Errorf("read response: %w", err)
	case resp.Status != httpapi.Success:
		return fmt.Errorf("the response has the status %.20q: %.300q", resp.Status, resp.Error)
	case resp.IsPartial:
		return errors.New("the response is partial")
	case resp.Data.ResultType != "matrix":
		return errors.New("the response has no range vector")
	case len(resp.Warnings) > 0:
		return fmt.Errorf("the response may be incomplete: %.300q", resp.Warnings[0])
	}

	builder := labels.NewScratchBuilder(0)
	for _, s := range resp.Data.Result {
		ls := toLabels(&builder, s.Metric)
		if len(s.Histograms) > 0 { // JSON has their bucket boundaries, but not their schema.
			sink.OmitHistograms(ls)
		}
		points := make([]promql.FPoint, len(s.Values))
		for i, v := range s.Values {
			points[i] = promql.FPoint{T: int64(v.Timestamp), F: float64(v.Value)}
		}
		if err := sink.Add(ctx, ls, iterate(points)); err != nil {
			return err
		}
	}
	return nil
}

func toLabels(b *labels.ScratchBuilder, metric map[string]string) labels.Labels {
	b.Reset()
	for name, value := range metric {
		b.Add(name, value)
	}
	b.Sort()
	return b.Labels()
}

func iterate(points []promql.FPoint) chunkenc.Iterator {
	return promql.NewStorageSeries(promql.Series{Floats: points}).Iterator(nil)
}
