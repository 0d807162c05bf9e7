package bucket

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"time"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/loop"
)

// ErrExists means that another writer has created the object first.
var ErrExists = errors.New("object exists")

// existsError is an ErrExists with the store's own error.
type existsError struct{ error }

func (e existsError) Unwrap() error      { return e.error }
func (existsError) Is(target error) bool { return target == ErrExists }

// CreateObject creates an object. If it exists with other content, the error is ErrExists. After any other error, the
// object may have been created, or may still appear.
//
// An error of the store does not prove failure: if a response is lost, the client's retry conflicts with its own first
// attempt. CreateObject then recognizes its write by the content. Writers of equal content therefore all succeed. Where
// only one may, the content must have a random part, such as the nonce of format.MarshalUnique.
func CreateObject(ctx context.Context, bkt objstore.Bucket, name string, data []byte) error {
	createErr := uploadIfAbsent(ctx, bkt, name, data)
	if createErr == nil || errors.Is(createErr, ErrNotDurable) { // A read cannot show that an object is durable.
		return createErr
	}
	switch stored, err := ReadObject(ctx, bkt, name, math.MaxInt32); {
	case err != nil:
		return createErr
	case !bytes.Equal(stored, data):
		return existsError{createErr}
	}
	return nil
}

// uploadIfAbsent returns the store's answer to a conditional write.
func uploadIfAbsent(ctx context.Context, bkt objstore.Bucket, name string, data []byte) error {
	const maxAttempts = 10
	for attempt := 1; ; attempt++ {
		err := bkt.Upload(ctx, name, bytes.NewReader(data), objstore.WithIfNotExists())
		if err == nil {
			return nil
		}
		// S3 answers 409 while another conditional write is in progress, which may yet fail.
		undecided := httpStatus(err) == http.StatusConflict && !bkt.IsConditionNotMetErr(err)
		if !undecided || attempt == maxAttempts || backOff(ctx, attempt) != nil {
			return fmt.Errorf("create %s: %w", name, err)
		}
	}
}

// backOff waits after a failed attempt, counted from 1. It fails if ctx ends first.
func backOff(ctx context.Context, attempt int) error {
	return loop.Sleep(ctx, rand.N(time.Duration(attempt)*100*time.Millisecond))
}
