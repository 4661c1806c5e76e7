// Receives large responses without decoding them, because the client shares the cores with the server.

package main

import (
	"encoding/binary"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
)

// outline counts how often a message has each of its first fields.
type outline [8]int

// Fields of RangeResponse.
const kvsField, moreField = 2, 3

var withOutlines = grpc.ForceCodecV2(outlineCodec{encoding.GetCodecV2(proto.Name)})

type outlineCodec struct{ encoding.CodecV2 }

// Unmarshal accepts messages that have only varints and fields with a length.
func (outlineCodec) Unmarshal(data mem.BufferSlice, into any) error {
	const withLength = 2
	reader, counts := data.Reader(), into.(*outline)
	defer reader.Close()
	for reader.Remaining() > 0 {
		tag, err := binary.ReadUvarint(reader)
		if err != nil {
			return err
		}
		value, err := binary.ReadUvarint(reader)
		if err == nil && tag&7 == withLength {
			_, err = reader.Discard(int(value))
		}
		if err != nil {
			return err
		}
		if field := tag >> 3; field < uint64(len(counts)) {
			counts[field]++
		}
	}
	return nil
}
