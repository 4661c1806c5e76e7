package core

import (
	"net/http"
	"testing"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/kube"
	"etched.local/compat-tests/support/harness"
)

func TestApiserverCreatesListsWatchesAndDeletesObjects(t *testing.T) {
	harness.Needs(t, "kube-apiserver")
	configMap := func(value, version string) kube.Object {
		metadata := kube.Object{"name": "settings", "resourceVersion": version}
		return kube.Object{"metadata": metadata, "data": kube.Object{"value": value}}
	}
	kube.OnOwnAlone(t, kube.Options{}, func(c *kube.Case) {
		watch := c.Watch(c.ConfigMaps() + "?resourceVersion=" + c.List(c.ConfigMaps()).Metadata.ResourceVersion)
		c.Must(http.StatusCreated, http.MethodPost, c.ConfigMaps(), configMap("first", ""))
		added := c.Next(watch)
		require.Equal(c, "ADDED", added.Type)

		version := added.Object.Metadata.ResourceVersion
		c.Must(http.StatusOK, http.MethodPut, c.ConfigMaps("settings"), configMap("second", version))
		c.Refused(http.StatusConflict, "Conflict", http.MethodPut, c.ConfigMaps("settings"), configMap("late", version))
		require.Equal(c, "MODIFIED", c.Next(watch).Type)
		items := c.List(c.ConfigMaps()).Items
		require.Len(c, items, 1)
		require.Equal(c, "second", items[0].Data["value"])

		c.Must(http.StatusOK, http.MethodDelete, c.ConfigMaps("settings"), nil)
		require.Equal(c, "DELETED", c.Next(watch).Type)
		require.Empty(c, c.List(c.ConfigMaps()).Items)
	})
}
