package httpapi

import (
	"encoding/json"
	"io"
	"net/http"
)

// Response is the JSON envelope of the Prometheus API.
type Response[T any] struct {
	Status    string   `json:"status"` // Success or "error".
	Data      T        `json:"data,omitempty"`
	ErrorType string   `json:"errorType,omitempty"`
	Error     string   `json:"error,omitempty"`
	Warnings  []string `json:"warnings,omitempty"`
	Infos     []string `json:"infos,omitempty"`
}

// Success is the Response.Status of a request that has succeeded.
const Success = "success"

// Read decodes a response whose data is a T.
func Read[T any](body io.Reader) (Response[T], error) {
	var resp Response[T]
	err := json.NewDecoder(body).Decode(&resp)
	return resp, err
}

// Write sends the same bytes as Prometheus would. If the data cannot be encoded, the client gets that error instead.
func Write(w http.ResponseWriter, code int, resp Response[any]) {
	body, err := json.Marshal(resp)
	if err != nil {
		WriteError(w, Internal.Errorf("encode response: %w", err))
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(code)
	_, _ = w.Write(body) // This fails only if the client has disconnected.
}

// WriteData responds with 200 from an endpoint that is not part of the query API. It ends the line, because commands
// print such responses as they are.
func WriteData(w http.ResponseWriter, data any, warnings ...string) {
	Write(w, http.StatusOK, Response[any]{Status: Success, Data: data, Warnings: warnings})
	_, _ = io.WriteString(w, "\n")
}

// WriteError responds with the status and the message of err.
func WriteError(w http.ResponseWriter, err error) { WriteFailure(w, StatusOf(err), err.Error()) }

// WriteFailure responds with a status that the caller has chosen.
func WriteFailure(w http.ResponseWriter, status Status, message string) {
	Write(w, status.Code, Response[any]{Status: "error", ErrorType: status.ErrorType, Error: message})
}
