package distributor

import (
	"cmp"
	"context"
	"errors"
	"mime"
	"net/http"
	"strings"

	"go.opentelemetry.io/collector/pdata/pmetric/pmetricotlp"
	"google.golang.org/genproto/googleapis/rpc/code"
	"google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/varvedb/varve/pkg/series"
)

const (
	typeProtobuf = "application/x-protobuf"
	typeJSON     = "application/json"
)

func (d *Distributor) serveOTLP(w http.ResponseWriter, r *http.Request) {
	start := d.now()
	resp := otlpResponder{w: w, media: otlpMedia(r.Header)}
	if r.Method != http.MethodPost {
		w.Header().Set("Allow", http.MethodPost)
		resp.fail(http.StatusMethodNotAllowed, errors.New("method not allowed, use POST"))
		return
	}
	req := d.getRequest()
	defer d.putRequest(req)
	var res otlpResult
	err := d.handleOTLP(w, r, req, resp.media, &res)
	status := http.StatusOK
	if err != nil {
		d.recordRefusal(r.Context(), req, err)
		status = d.errorStatus(w.Header(), r, err)
		resp.fail(status, err)
	} else {
		resp.succeed(&res)
	}
	d.metrics.observe("otlp", status, d.now().Sub(start))
}

type otlpResult struct {
	series.AppendResult
	points  int    // The number of data points received.
	warning string // See checkResources.
}

// handleOTLP reads, translates and stores an export request.
func (d *Distributor) handleOTLP(
	w http.ResponseWriter, r *http.Request, req *request, media string, res *otlpResult,
) error {
	if media == "" {
		return unsupportedMedia("Content-Type", r.Header.Get("Content-Type"), typeProtobuf+" or "+typeJSON)
	}
	encoding, err := otlpEncoding(r.Header)
	if err != nil {
		return err
	}
	t, err := d.receive(w, r, req)
	if err != nil {
		return err
	}
	body, err := d.decompressOTLP(req, encoding)
	if err != nil {
		return err
	}
	export, err := d.parseOTLP(req, media, body)
	if err != nil {
		return err
	}
	md := export.Metrics()
	res.points = md.DataPointCount()
	names := d.cfg.otlpNames(t.name)
	if err := d.translate(r.Context(), t, req, md, names); err != nil {
		return err
	}
	if err := d.commit(r.Context(), t, req, &res.AppendResult); err != nil {
		return err
	}
	// Rejections for an unsupported temporality have a report of their own; see reportTemporality.
	d.reportOtherReasons(t, &res.Rejected)
	res.warning = checkResources(md, names.isPromoted)
	if res.warning != "" {
		d.reportSharedSeries(t, res.warning)
	}
	return nil
}

// otlpMedia returns the request's media type, or "" if OTLP does not support it.
func otlpMedia(h http.Header) string {
	media, _, err := mime.ParseMediaType(h.Get("Content-Type"))
	if err == nil && (media == typeProtobuf || media == typeJSON) {
		return media
	}
	return ""
}

func otlpEncoding(h http.Header) (string, error) {
	encoding := strings.ToLower(strings.TrimSpace(strings.Join(h.Values("Content-Encoding"), ",")))
	switch encoding {
	case "", "identity":
		return "", nil
	case "gzip", "zstd":
		return encoding, nil
	}
	return "", unsupportedMedia("Content-Encoding", encoding, "gzip, zstd or identity")
}

// otlpResponder writes a response in the media type of the request, or in JSON if that type is unsupported.
type otlpResponder struct {
	w     http.ResponseWriter
	media string
}

// succeed responds with 200 and reports rejections as a partial success. OTLP counts rejected data points, but res
// counts samples, and a classic histogram point yields several. The count is therefore capped at the points received.
func (o otlpResponder) succeed(res *otlpResult) {
	resp := pmetricotlp.NewExportResponse()
	var messages []string
	if res.warning != "" {
		messages = append(messages, res.warning)
	}
	if n := res.Rejected.Total(); n > 0 {
		resp.PartialSuccess().SetRejectedDataPoints(int64(min(n, res.points)))
		messages = append(messages, res.Rejected.Error())
	}
	if len(messages) > 0 {
		resp.PartialSuccess().SetErrorMessage(strings.Join(messages, "\n"))
	}
	marshal := resp.MarshalProto
	if o.media == typeJSON {
		marshal = resp.MarshalJSON
	}
	o.write(http.StatusOK, marshal)
}

var otlpCodes = map[int]code.Code{
	http.StatusTooManyRequests:     code.Code_RESOURCE_EXHAUSTED,
	http.StatusServiceUnavailable:  code.Code_UNAVAILABLE,
	http.StatusInternalServerError: code.Code_INTERNAL,
	http.StatusMethodNotAllowed:    code.Code_UNIMPLEMENTED,
}

// fail responds with a google.rpc.Status.
func (o otlpResponder) fail(httpCode int, err error) {
	c := cmp.Or(otlpCodes[httpCode], code.Code_INVALID_ARGUMENT)
	st := &status.Status{Code: int32(c), Message: strings.ToValidUTF8(err.Error(), "\uFFFD")}
	o.write(httpCode, func() ([]byte, error) {
		if o.media == typeProtobuf {
			return proto.Marshal(st)
		}
		return protojson.Marshal(st)
	})
}

func (o otlpResponder) write(httpCode int, marshal func() ([]byte, error)) {
	body, _ := marshal() // Valid UTF-8 strings always marshal.
	o.w.Header().Set("Content-Type", cmp.Or(o.media, typeJSON))
	o.w.WriteHeader(httpCode)
	_, _ = o.w.Write(body) // A write error means that the client has disconnected.
}

// warnOTLP counts and logs translation warnings, which do not cause data to be rejected.
func (d *Distributor) warnOTLP(ctx context.Context, t *tenantState, category string, n int, text string) {
	d.metrics.otlpWarnings.WithLabelValues(category).Add(float64(n))
	d.logger.DebugContext(ctx, "OTLP translation warning", "tenant", t.name, "category", category, "warning", text)
}
