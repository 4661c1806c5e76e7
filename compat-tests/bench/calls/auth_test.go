//go:build load

package calls

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"
)

// The users. Each has its name as its password, and a role of that name.
const root, app = "root", "app"

var authGroups = []group{
	{"20 roles", withRoles, []call{
		{"Range", 300, constant, as(app, get)},
		{"Txn, 12 puts", 50, linear, as(app, puts)},
		{"Put to a lease with 100 keys", 20, linear, as(app, attach)},
		{"Txn, 2 puts to a lease with 20 keys", 15, linear, as(app, func(s *site) step {
			lease := s.leaseOf(20)
			return func(int) { s.fill(s.own(0), 2*s.size, 16, lease) }
		})},
		{"LeaseKeepAlive, 100 keys", 20, linear, as(app, renewals(1, 100))},
		{"AuthStatus", 100, constant, same((*site).AuthStatus, &pb.AuthStatusRequest{})},
		{"UserGet", 100, linear, same((*site).UserGet, &pb.AuthUserGetRequest{Name: app})},
		{"UserList", 100, linear, same((*site).UserList, &pb.AuthUserListRequest{})},
		{"RoleGet", 100, constant, same((*site).RoleGet, &pb.AuthRoleGetRequest{Role: app})},
		{"RoleList", 100, linear, same((*site).RoleList, &pb.AuthRoleListRequest{})},
		{"UserAdd, RoleAdd, UserGrantRole, and their reversals", 10, constant, each(func(s *site, _ int) {
			s.addUser("guest", "")
			ask(s, s.UserRevokeRole, &pb.AuthUserRevokeRoleRequest{Name: "guest", Role: "guest"})
			ask(s, s.RoleDelete, &pb.AuthRoleDeleteRequest{Role: "guest"})
			ask(s, s.UserDelete, &pb.AuthUserDeleteRequest{Name: "guest"})
		})},
		{"RoleGrantPermission, Range, RoleRevokePermission", 30, linear, func(s *site) step {
			user := *s
			read := as(app, get)(&user)
			return func(i int) {
				s.permit(app, []byte("more"), nil)
				read(i)
				ask(s, s.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{Role: app, Key: []byte("more")})
			}
		}},
		{"AuthDisable, AuthEnable, Authenticate", 20, constant, each(func(s *site, _ int) {
			ask(s, s.AuthDisable, &pb.AuthDisableRequest{})
			ask(s, s.AuthEnable, &pb.AuthEnableRequest{})
			s.login(root)
		})},
	}},
	{"passwords", func(s *site) { s.start(1); s.enableAuth() }, []call{
		{"Authenticate", 2, constant, login},
		{"UserChangePassword, Authenticate", 2, constant, each(func(s *site, _ int) {
			ask(s, s.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: root, Password: root})
			s.login(root)
		})},
	}},
	signed("RS256", func() (any, error) { return rsa.GenerateKey(rand.Reader, 2048) }),
	signed("ES256", func() (any, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) }),
	signed("ES512", func() (any, error) { return ecdsa.GenerateKey(elliptic.P521(), rand.Reader) }),
	signed("EdDSA", func() (any, error) { return ed25519.NewKeyFromSeed(value(0, ed25519.SeedSize)), nil }),
}

// With the default cost, the check of a password would hide all else.
const cheapPasswords = "--bcrypt-cost=4"

var login = each(func(s *site, _ int) { s.login(root) })

func signed(method string, generate func() (any, error)) group {
	start := func(s *site) {
		der, err := x509.MarshalPKCS8PrivateKey(receive(s, generate))
		s.check(err)
		file := filepath.Join(s.TempDir(), "key")
		s.check(os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600))
		s.start(1, cheapPasswords, "--auth-token=jwt,sign-method="+method+",priv-key="+file)
		s.enableAuth()
	}
	return group{"JWT " + method, start, []call{{"Authenticate", 20, constant, login}, {"Range", 50, constant, get}}}
}

// withRoles makes users with a role each, and gives all these roles to app.
func withRoles(s *site) {
	s.start(1, cheapPasswords)
	s.addUser(app, app)
	s.permit(app, []byte("/"), end(""))
	for n := range 20 * s.size {
		name := fmt.Sprintf("r%03d", n)
		s.addUser(name, "")
		s.permit(name, key(name, 0), end(name))
		ask(s, s.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: app, Role: name})
	}
	s.enableAuth()
}

func (s *site) addUser(name, password string) {
	options := &authpb.UserAddOptions{NoPassword: password == ""}
	ask(s, s.UserAdd, &pb.AuthUserAddRequest{Name: name, Password: password, Options: options})
	ask(s, s.RoleAdd, &pb.AuthRoleAddRequest{Name: name})
	ask(s, s.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: name, Role: name})
}

func (s *site) permit(role string, key, end []byte) {
	permission := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: key, RangeEnd: end}
	ask(s, s.RoleGrantPermission, &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission})
}

func (s *site) enableAuth() {
	s.addUser(root, root)
	ask(s, s.AuthEnable, &pb.AuthEnableRequest{})
	s.login(root)
}

func (s *site) login(user string) {
	s.ctx = metadata.NewOutgoingContext(s.ctx, nil)
	token := ask(s, s.Authenticate, &pb.AuthenticateRequest{Name: user, Password: user}).Token
	s.ctx = metadata.AppendToOutgoingContext(s.ctx, "token", token)
}

func as(user string, call prepare) prepare {
	return func(s *site) step {
		s.login(user)
		return call(s)
	}
}
