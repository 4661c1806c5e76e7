package kube

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"etched.local/compat-tests/support/harness"
)

const generatedSecret = fullName + "-peer-generated"

func TestChartGeneratesNoPeerCertificateWhereHelmCannotLook(t *testing.T) {
	t.Parallel()
	said, err := helm(t, append([]string{"template", release, chartFolder()}, settings()...)...)
	require.Error(t, err)
	require.Contains(t, said, "generates no peer certificate")
	const undecided = "auth.peer.secureTransport=,"
	for values, scheme := range map[string]string{
		undecided + "auth.peer.existingSecret=given": "https", undecided + "auth.peer.issuerRef.name=given": "https",
		peerTLS: "https", plainPeers: "http",
	} {
		objects := renderChart(t, values)
		require.Contains(t, variable(t, objects, "ETCD_INITIAL_CLUSTER"), "-0="+scheme+"://", values)
		require.NotContains(t, string(asJSON(objects)), generatedSecret, values)
		require.NotContains(t, string(asJSON(objects)), "ALLOW_NONE_AUTHENTICATION", values)
	}
}

func TestGeneratedCertificateFormsAClusterThatRejectsStrangers(t *testing.T) {
	withPods(t, func(p *pods) {
		c := StartCase(p.T, harness.Etched, Options{})
		c.Namespace = "default"
		deploy := func(command string, values ...string) {
			c.helmDoes(command, append(values, patient, "auth.rbac.create=false")...)
			p.take(parseObjects(p, need(helm(p, append([]string{"get", "manifest"}, c.releaseFlags()...)...))))
		}
		deploy("install", "replicaCount=2")
		p.start(0, 1)
		p.awaitReady(0, 1)
		client := p.client("", "")
		p.put(client, "with two")
		c.setMembers(true, true)
		deploy("upgrade")
		p.start(2)
		p.awaitReady(2)
		p.put(client, "with three")

		folder := p.secret(generatedSecret)
		own := need(tls.LoadX509KeyPair(filepath.Join(folder, "tls.crt"), filepath.Join(folder, "tls.key")))
		require.Greater(t, time.Until(own.Leaf.NotAfter), 99*365*24*time.Hour)
		roots := x509.NewCertPool()
		require.True(t, roots.AppendCertsFromPEM(need(os.ReadFile(filepath.Join(folder, "ca.crt")))))
		members := func(scheme string, pair tls.Certificate) string {
			// The name is that of a member whom the certificate does not list.
			config := &tls.Config{RootCAs: roots, ServerName: podName(6) + memberDomain,
				GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &pair, nil }}
			caller := http.Client{Timeout: Deadline, Transport: &http.Transport{TLSClientConfig: config}}
			answer, err := caller.Get(scheme + "://" + podAddress(0) + ":2380/members")
			if err != nil {
				return err.Error()
			}
			defer answer.Body.Close()
			return string(need(io.ReadAll(answer.Body)))
		}
		stranger := harness.NewAuthority(t).Sign(t, fullName+"-peer", podName(1)+memberDomain)
		require.Contains(t, members("https", own), "https://"+podName(2))
		require.NotContains(t, members("https", need(tls.LoadX509KeyPair(stranger.CertFile, stranger.KeyFile))), "peerURLs")
		require.NotContains(t, members("https", tls.Certificate{}), "peerURLs")
		require.NotContains(t, members("http", tls.Certificate{}), "peerURLs")
	})
}

//test:long
func TestHelmGeneratesThePeerCertificateOnlyOnce(t *testing.T) {
	Plain.OnEtched(t, func(c *Case) {
		secret := c.Path("v1", "secrets", generatedSecret)
		c.helmRefuses("--dry-run=server", "install", "--dry-run=client")
		c.helmDoes("install", "--dry-run=server")
		c.Must(http.StatusNotFound, http.MethodGet, secret, nil)
		c.helmDoes("install")
		files := at(c.Get(secret), "data")
		keeps := func(command string, values ...string) {
			c.Helper()
			c.helmDoes(command, values...)
			c.expectPeers("https")
			require.Equal(c, files, at(c.Get(secret), "data"))
			require.Contains(c, string(asJSON(c.Get(c.Path("apps/v1", "statefulsets", fullName)))), generatedSecret)
		}
		keeps("upgrade")
		c.setMembers(true, true, true)
		keeps("upgrade", peerTLS)
		keeps("upgrade", "replicaCount=7")
		keeps("rollback")
		c.helmRefuses("URLs of members cannot change", "upgrade", plainPeers)

		c.Must(http.StatusOK, http.MethodDelete, secret, nil)
		c.helmRefuses(generatedSecret+" is missing", "upgrade")
		keeps("rollback", "5")
		c.Must(http.StatusOK, http.MethodDelete, c.ConfigMaps(release+"-etched-members"), nil)
		keeps("upgrade")

		keeps("upgrade", "restore.name=a,restore.run=true", fromSnapshot)
		c.finishJobs("a", 0, 1, 2)
		keeps("upgrade", "restore.name=a")

		c.helmDoes("uninstall")
		c.Must(http.StatusOK, http.MethodDelete, c.Path("v1", "pods"), nil)
		keeps("install", "restore.name=a")
		keeps("upgrade", "restore.name=a", "auth.peer.existingSecret="+generatedSecret)
		keeps("rollback")
		c.helmDoes("uninstall")
		c.Must(http.StatusOK, http.MethodDelete, secret, nil)
		c.helmRefuses(generatedSecret+" is missing", "install", "restore.name=a")

		// Without a controller, these claims stay in the state Terminating.
		c.Must(http.StatusOK, http.MethodDelete, c.Path("v1", "persistentvolumeclaims"), nil)
		c.Must(http.StatusOK, http.MethodDelete, c.Path("v1", "configmaps"), nil)
		c.helmDoes("install")
		require.NotEqual(c, files, at(c.Get(secret), "data"))
	})
}

func TestHelmKeepsPlainPeerURLsOfAnEarlierReleaseOrOfItsVolumes(t *testing.T) {
	Plain.OnEtched(t, func(c *Case) {
		c.helmDoes("install", plainPeers)
		c.helmDoes("upgrade", "replicaCount=3")
		c.expectPeers("http")
		c.setMembers(false, false, false)
		c.helmDoes("uninstall")
		for _, resource := range []string{"pods", "configmaps"} {
			c.Must(http.StatusOK, http.MethodDelete, c.Path("v1", resource), nil)
		}
		c.Must(http.StatusOK, http.MethodDelete, c.Path("v1", "persistentvolumeclaims", "data-"+podName(0)), nil)
		c.helmDoes("install")
		c.expectPeers("http")
		c.Must(http.StatusNotFound, http.MethodGet, c.Path("v1", "secrets", generatedSecret), nil)
	})
}

func (c *Case) expectPeers(scheme string) {
	c.Helper()
	record := c.Get(c.ConfigMaps(release + "-etched-members"))
	require.Contains(c, textAt(record, "data", "ETCD_INITIAL_CLUSTER"), "-0="+scheme+"://")
}

// The steps of docs/UPGRADING.md for a cluster from the manifest of etched 0.1.
//
//test:long
func TestChartTakesOverVolumesWhoseMembersHadOtherPeerURLs(t *testing.T) {
	withPods(t, func(p *pods) {
		oldURL := func(number int) string { return "http://" + podAddress(number) + ":2390" }
		newURL := func(number int) string { return "http://" + podName(number) + memberDomain + ":2380" }
		var initial []string
		for number := range podsMax {
			initial = append(initial, podName(number)+"="+oldURL(number))
		}
		for number := range podsMax {
			p.running[number] = p.launch(podName(number), &daemon{program: harness.Binary("etched"), flags: []string{
				"--name=" + podName(number), "--data-dir=" + filepath.Join(p.volume(number), "data"), harness.StableLeader,
				"--listen-client-urls=http://" + podAddress(number) + ":2379", "--advertise-client-urls=http://" + podAddress(number) + ":2379",
				"--listen-peer-urls=" + oldURL(number), "--initial-advertise-peer-urls=" + oldURL(number),
				"--initial-cluster=" + strings.Join(initial, ","), "--initial-cluster-token=etched",
				"--listen-metrics-urls=http://" + podAddress(number) + ":2381"}})
		}
		p.apply(patient, "auth.rbac.create=false", "initialClusterState=existing")
		p.awaitReady(0, 1, 2)
		update := func(urls func(number int) []string) {
			client := p.client("", "")
			for _, member := range need(client.MemberList(p.context())).Members {
				var number int
				need(fmt.Sscanf(member.Name, fullName+"-%d", &number))
				need(client.MemberUpdate(p.context(), member.ID, urls(number)))
				p.put(client, fmt.Sprint(urls(number)))
			}
		}
		update(func(number int) []string { return []string{oldURL(number), newURL(number)} })
		for _, member := range p.running {
			member.Stop(t)
		}
		p.start(0, 1, 2)
		p.awaitReady(0, 1, 2)
		update(func(number int) []string { return []string{newURL(number)} })
	})
}
