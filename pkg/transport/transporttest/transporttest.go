// Package transporttest feeds encoded messages to gRPC clients and servers without a network, for fuzz tests.
package transporttest

import (
	"context"
	"io"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// Respond returns a connection on which every call receives the given messages.
func Respond(messages ...[]byte) grpc.ClientConnInterface { return conn(messages) }

// conn implements grpc.ClientConnInterface.
type conn [][]byte

func (c conn) Invoke(_ context.Context, _ string, _, out any, _ ...grpc.CallOption) error {
	return (&inbox{c}).recv(out)
}

func (c conn) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return &clientStream{inbox: inbox{c}}, nil
}

// Request passes a request to every method of a service, and discards the responses and errors.
func Request(ctx context.Context, service *grpc.ServiceDesc, server any, request []byte) {
	for _, m := range service.Methods {
		_, _ = m.Handler(server, ctx, (&inbox{[][]byte{request}}).recv, nil)
	}
	for _, s := range service.Streams {
		_ = s.Handler(server, &serverStream{inbox: inbox{[][]byte{request}}, ctx: ctx})
	}
}

type inbox struct{ messages [][]byte }

func (in *inbox) recv(m any) error {
	if len(in.messages) == 0 {
		return io.EOF
	}
	next := in.messages[0]
	in.messages = in.messages[1:]
	return proto.Unmarshal(next, m.(proto.Message))
}

// clientStream implements part of grpc.ClientStream. The embedded interface is nil, so the other methods panic.
type clientStream struct {
	grpc.ClientStream
	inbox
}

func (s *clientStream) RecvMsg(m any) error { return s.recv(m) }
func (*clientStream) SendMsg(any) error     { return nil }
func (*clientStream) CloseSend() error      { return nil }

// serverStream implements part of grpc.ServerStream. The embedded interface is nil, so the other methods panic.
type serverStream struct {
	grpc.ServerStream
	inbox
	ctx context.Context
}

func (s *serverStream) Context() context.Context { return s.ctx }
func (s *serverStream) RecvMsg(m any) error      { return s.recv(m) }
func (*serverStream) SendMsg(any) error          { return nil }

// Encode returns the encoding of m. It panics if m is invalid.
func Encode(m proto.Message) []byte {
	b, err := proto.Marshal(m)
	if err != nil {
		panic(err)
	}
	return b
}
