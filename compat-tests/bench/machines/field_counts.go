// Receives large responses without decoding them, because the client shares the cores with the server.

package main

import (
	"encoding/binary"

	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
)

// fieldCounts counts how often a message has each of its first fields.
type fieldCounts [8]int

// Fields of RangeResponse.
const kvsField, moreField = 2, 3

var withFieldCounts = grpc.ForceCodecV2(fieldCountCodec{encoding.GetCodecV2(proto.Name)})

type fieldCountCodec struct{ encoding.CodecV2 }

// Unmarshal accepts messages that have only varints and fields with a length.
func (fieldCountCodec) Unmarshal(data mem.BufferSlice, target any) error {
	const lengthDelimited = 2
	reader, counts := data.Reader(), target.(*fieldCounts)
	defer reader.Close()
	for reader.Remaining() > 0 {
		tag, err := binary.ReadUvarint(reader)
		if err != nil {
			return err
		}
		value, err := binary.ReadUvarint(reader)
		if err == nil && tag&7 == lengthDelimited {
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
