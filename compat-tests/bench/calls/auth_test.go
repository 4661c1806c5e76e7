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
		{"Txn, 2 puts to a lease with 20 keys", 15, linear, as(app, func(f *fixture) step {
			lease := f.leaseOf(20)
			return func(int) { f.fill(f.callPrefix(0), 2*f.size, 16, lease) }
		})},
		{"LeaseKeepAlive, 100 keys", 20, linear, as(app, renewals(1, 100))},
		{"AuthStatus", 100, constant, repeatRequest((*fixture).AuthStatus, &pb.AuthStatusRequest{})},
		{"UserGet", 100, linear, repeatRequest((*fixture).UserGet, &pb.AuthUserGetRequest{Name: app})},
		{"UserList", 100, linear, repeatRequest((*fixture).UserList, &pb.AuthUserListRequest{})},
		{"RoleGet", 100, constant, repeatRequest((*fixture).RoleGet, &pb.AuthRoleGetRequest{Role: app})},
		{"RoleList", 100, linear, repeatRequest((*fixture).RoleList, &pb.AuthRoleListRequest{})},
		{"UserAdd, RoleAdd, UserGrantRole, and their reversals", 10, constant, simpleStep(func(f *fixture, _ int) {
			f.addUser("guest", "")
			mustCall(f, f.UserRevokeRole, &pb.AuthUserRevokeRoleRequest{Name: "guest", Role: "guest"})
			mustCall(f, f.RoleDelete, &pb.AuthRoleDeleteRequest{Role: "guest"})
			mustCall(f, f.UserDelete, &pb.AuthUserDeleteRequest{Name: "guest"})
		})},
		{"RoleGrantPermission, Range, RoleRevokePermission", 30, linear, func(f *fixture) step {
			user := *f
			read := as(app, get)(&user)
			return func(i int) {
				f.permit(app, []byte("more"), nil)
				read(i)
				mustCall(f, f.RoleRevokePermission, &pb.AuthRoleRevokePermissionRequest{Role: app, Key: []byte("more")})
			}
		}},
		{"AuthDisable, AuthEnable, Authenticate", 20, constant, simpleStep(func(f *fixture, _ int) {
			mustCall(f, f.AuthDisable, &pb.AuthDisableRequest{})
			mustCall(f, f.AuthEnable, &pb.AuthEnableRequest{})
			f.login(root)
		})},
	}},
	{"passwords", func(f *fixture) { f.start(1); f.enableAuth() }, []call{
		{"Authenticate", 2, constant, login},
		{"UserChangePassword, Authenticate", 2, constant, simpleStep(func(f *fixture, _ int) {
			mustCall(f, f.UserChangePassword, &pb.AuthUserChangePasswordRequest{Name: root, Password: root})
			f.login(root)
		})},
	}},
	jwtGroup("RS256", func() (any, error) { return rsa.GenerateKey(rand.Reader, 2048) }),
	jwtGroup("ES256", func() (any, error) { return ecdsa.GenerateKey(elliptic.P256(), rand.Reader) }),
	jwtGroup("ES512", func() (any, error) { return ecdsa.GenerateKey(elliptic.P521(), rand.Reader) }),
	jwtGroup("EdDSA", func() (any, error) { return ed25519.NewKeyFromSeed(value(0, ed25519.SeedSize)), nil }),
}

// With the default cost, the check of a password would hide all else.
const cheapPasswords = "--bcrypt-cost=4"

var login = simpleStep(func(f *fixture, _ int) { f.login(root) })

func jwtGroup(method string, generate func() (any, error)) group {
	start := func(f *fixture) {
		der, err := x509.MarshalPKCS8PrivateKey(receive(f, generate))
		f.check(err)
		file := filepath.Join(f.TempDir(), "key")
		f.check(os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600))
		f.start(1, cheapPasswords, "--auth-token=jwt,sign-method="+method+",priv-key="+file)
		f.enableAuth()
	}
	return group{"JWT " + method, start, []call{{"Authenticate", 20, constant, login}, {"Range", 50, constant, get}}}
}

// withRoles makes users with a role each, and gives all these roles to app.
func withRoles(f *fixture) {
	f.start(1, cheapPasswords)
	f.addUser(app, app)
	f.permit(app, []byte("/"), prefixEnd(""))
	for n := range 20 * f.size {
		name := fmt.Sprintf("r%03d", n)
		f.addUser(name, "")
		f.permit(name, key(name, 0), prefixEnd(name))
		mustCall(f, f.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: app, Role: name})
	}
	f.enableAuth()
}

func (f *fixture) addUser(name, password string) {
	options := &authpb.UserAddOptions{NoPassword: password == ""}
	mustCall(f, f.UserAdd, &pb.AuthUserAddRequest{Name: name, Password: password, Options: options})
	mustCall(f, f.RoleAdd, &pb.AuthRoleAddRequest{Name: name})
	mustCall(f, f.UserGrantRole, &pb.AuthUserGrantRoleRequest{User: name, Role: name})
}

func (f *fixture) permit(role string, key, end []byte) {
	permission := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: key, RangeEnd: end}
	mustCall(f, f.RoleGrantPermission, &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission})
}

func (f *fixture) enableAuth() {
	f.addUser(root, root)
	mustCall(f, f.AuthEnable, &pb.AuthEnableRequest{})
	f.login(root)
}

func (f *fixture) login(user string) {
	f.ctx = metadata.NewOutgoingContext(f.ctx, nil)
	token := mustCall(f, f.Authenticate, &pb.AuthenticateRequest{Name: user, Password: user}).Token
	f.ctx = metadata.AppendToOutgoingContext(f.ctx, "token", token)
}

func as(user string, call prepare) prepare {
	return func(f *fixture) step {
		f.login(user)
		return call(f)
	}
}
