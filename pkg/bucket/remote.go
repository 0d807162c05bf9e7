package bucket

import (
	"context"
	"errors"
	"io"
	"net/http"

	"github.com/thanos-io/objstore"

	"github.com/varvedb/varve/pkg/secret"
)

// remoteBucket masks credentials in a provider's errors, which quote URLs and responses and can reach API clients. It
// also resumes truncated responses.
type remoteBucket struct {
	objstore.Bucket
	secret.Redactor
}

func (b remoteBucket) IterWithAttributes(
	ctx context.Context, dir string, f func(objstore.IterObjectAttributes) error, o ...objstore.IterOption,
) error {
	return b.Redact(b.Bucket.IterWithAttributes(ctx, dir, f, o...))
}

func (b remoteBucket) Get(ctx context.Context, name string) (io.ReadCloser, error) {
	r, err := b.Bucket.Get(ctx, name)
	if err == io.EOF { // The S3 provider reads ahead, and so fails for an empty object.
		r, err = http.NoBody, nil
	}
	if err != nil {
		return nil, b.Redact(err)
	}
	// DecodeObject sets this key. It detects truncation itself, which saves the request for the object's size.
	trustEOF := ctx.Value(trustEOFKey{}) != nil
	return &resumingReader{
		ReadCloser: r,
		ctx:        ctx,
		bucket:     b,
		name:       name,
		end:        unknownEnd,
		trustEOF:   trustEOF,
		noResume:   ctx.Value(noResumeKey{}) != nil, // Set by ReadObject, which must not mix two versions of an object.
	}, nil
}

func (b remoteBucket) GetRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error) {
	r, err := b.Bucket.GetRange(ctx, name, off, length)
	if err != nil {
		return nil, b.Redact(err)
	}
	end := int64(unknownEnd)
	if length >= 0 { // In objstore, a length of -1 reads to the end.
		end = off + length
	}
	return &resumingReader{ReadCloser: r, ctx: ctx, bucket: b, name: name, offset: off, end: end}, nil
}

func (b remoteBucket) Exists(ctx context.Context, name string) (bool, error) {
	_, err := b.Attributes(ctx, name) // The provider's Exists would go by its own IsObjNotFoundErr.
	if b.IsObjNotFoundErr(err) {
		return false, nil
	}
	return err == nil, err
}

func (b remoteBucket) Attributes(ctx context.Context, name string) (objstore.ObjectAttributes, error) {
	attrs, err := b.Bucket.Attributes(ctx, name)
	return attrs, b.Redact(err)
}

func (b remoteBucket) Upload(ctx context.Context, name string, r io.Reader, o ...objstore.ObjectUploadOption) error {
	return b.Redact(b.Bucket.Upload(ctx, name, r, o...))
}

func (b remoteBucket) Delete(ctx context.Context, name string) error {
	return b.Redact(b.Bucket.Delete(ctx, name))
}

func (b remoteBucket) IsObjNotFoundErr(err error) bool {
	// The Azure provider also counts 400 InvalidUri, which says nothing about the object.
	return anyWrapped(err, b.Bucket.IsObjNotFoundErr) && httpStatus(err) != http.StatusBadRequest
}

func (b remoteBucket) IsConditionNotMetErr(err error) bool {
	return anyWrapped(err, b.Bucket.IsConditionNotMetErr)
}

// anyWrapped applies a provider's test to err and to the errors that it wraps, which not every provider does.
func anyWrapped(err error, test func(error) bool) bool {
	for ; err != nil; err = errors.Unwrap(err) {
		if test(err) {
			return true
		}
	}
	return false
}
