package main

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWithLossesAFailureIsAFigure(t *testing.T) {
	for _, losses := range []bool{false, true} {
		b := &bench{settings: &settings{losses: losses}}
		err := b.measure("part", func() *outcome {
			o := &outcome{operations: 5}
			o.lost(3, errors.New("gone"))
			return o
		})
		require.NoError(t, err)
		part := b.report.Parts[0]
		if part.Errors+part.Lost != 3 || (part.Lost == 3) != losses || part.FirstError != "gone" {
			t.Errorf("losses %v: %+v", losses, part)
		}
	}
}

func TestClientsGoToTheMembersThatWereChosen(t *testing.T) {
	for members, want := range map[string]int{"": 3, "leader": 1, "followers": 2} {
		b := &bench{settings: &settings{members: members, endpoints: []string{"leader", "one", "other"}}}
		if err := b.chooseMembers(); err != nil || len(b.endpoints) != want {
			t.Errorf("%q: %v, %v", members, b.endpoints, err)
		}
		if (b.endpoints[0] == "leader") == (members == "followers") {
			t.Errorf("%q: %v", members, b.endpoints)
		}
	}
	alone := &bench{settings: &settings{members: "followers", endpoints: []string{"leader"}}}
	if alone.chooseMembers() == nil {
		t.Error("a lone member has followers")
	}
}
