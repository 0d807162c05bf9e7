package capacity

import (
	"bufio"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"strconv"
	"time"

	"github.com/varvedb/varve/gpu/capacity/report"
	"github.com/varvedb/varve/pkg/httpapi"
)

import jsonv2 "encoding/json/v2"

// document is the body of a response, which is written as it is sent.
type document struct {
	contentType string
	write       func(io.Writer) error
	// needsLength is set if a part of the body would look like a whole one. write is then called twice.
	needsLength bool
}

// asJSON returns the API's envelope around the result of a call.
func asJSON[T any](data T, err error) (*document, error) {
	return &document{contentType: "application/json", write: func(w io.Writer) error {
		return writeJSONLine(w, httpapi.Response[any]{Status: httpapi.Success, Data: data})
	}}, err
}

// writeJSONLine writes what json.Encoder would, without holding all of it.
func writeJSONLine(w io.Writer, value any) error {
	if err := jsonv2.MarshalWrite(w, value, json.DefaultOptionsV1()); err != nil {
		return err
	}
	_, err := io.WriteString(w, "\n")
	return err
}

// documentOf returns a report in the request's format.
func (r *request) documentOf(built *report.Report) (*document, error) {
	switch r.report.Format {
	case "text":
		write := func(w io.Writer) error { return built.WriteText(w, r.text) }
		return &document{contentType: "text/plain; charset=utf-8", write: write, needsLength: true}, nil
	case "html":
		return &document{contentType: "text/html; charset=utf-8", write: built.WriteHTML, needsLength: true}, nil
	case "csv":
		write := func(w io.Writer) error {
			if r.hasNotes {
				if err := writeJSONLine(w, append([]string{}, built.Caveats()...)); err != nil {
					return err
				}
			}
			return built.Tables[0].WriteCSV(w)
		}
		return &document{contentType: "text/csv; charset=utf-8", write: write, needsLength: true}, nil
	}
	return asJSON(built, nil)
}

// writerFunc implements io.Writer.
type writerFunc func(p []byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

// maxStall is how long a client may read nothing of a response, whose memory stays reserved meanwhile.
const maxStall = time.Minute

// send returns an error only if it has sent nothing.
func (d *document) send(ctx context.Context, w http.ResponseWriter) error {
	if d.needsLength { // Behind a proxy that speaks HTTP/1.0, only the length tells a whole body from a part of one.
		length := 0
		err := d.write(writerFunc(func(p []byte) (int, error) {
			length += len(p)
			return len(p), context.Cause(ctx)
		}))
		if err != nil {
			return err
		}
		w.Header().Set("Content-Length", strconv.Itoa(length))
	}
	w.Header().Set("Content-Type", d.contentType)
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Content-Security-Policy", "default-src 'none'; style-src 'unsafe-inline'")

	control := http.NewResponseController(w)
	out := bufio.NewWriterSize(writerFunc(func(p []byte) (int, error) {
		if err := context.Cause(ctx); err != nil { // Writes may need the memory.
			return 0, err
		}
		_ = control.SetWriteDeadline(time.Now().Add(maxStall)) // Not every writer has deadlines.
		return w.Write(p)
	}), 64<<10)
	if d.write(out) != nil || out.Flush() != nil {
		panic(http.ErrAbortHandler) // The status may have been sent, so only a broken response can tell the client.
	}
	return nil
}
