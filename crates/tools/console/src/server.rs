//! The console's HTTP server, which serves the page's static files and one route per query.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::access::{SESSION_PATH, SessionAuth, guard};
use crate::error::StoreError;
use crate::store::Store;
use crate::{
    activity, change, cluster, deletion, history, keys, leases, live, search, space, times,
    undelete, users, value,
};

/// Maximum request size. A server accepts 1.5 MiB by default, and the same text is larger in JSON.
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a request without a token.
const SESSION_BYTES_MAX: usize = 1 << 10;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SVG: &str = "image/svg+xml";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// A script that `compat-tests/console/build.mjs` has compiled.
macro_rules! script {
    ($name:literal) => {
        (concat!("/", $name), SCRIPT, include_str!(concat!("../page/built/", $name)))
    };
}

/// The files of the page: path, type and content.
const FILES: [(&str, &str, &str); 27] = [
    ("/", HTML, include_str!("../page/index.html")),
    ("/page.css", CSS, include_str!("../page/page.css")),
    ("/icon.svg", SVG, include_str!("../page/icon.svg")),
    script!("activity.js"),
    script!("api.js"),
    script!("change.js"),
    script!("clock.js"),
    script!("cluster.js"),
    script!("colours.js"),
    script!("difference.js"),
    script!("element.js"),
    script!("health.js"),
    script!("history.js"),
    script!("key.js"),
    script!("latency.js"),
    script!("leases.js"),
    script!("live.js"),
    script!("load.js"),
    script!("page.js"),
    script!("rates.js"),
    script!("rights.js"),
    script!("search.js"),
    script!("space.js"),
    script!("text.js"),
    script!("time.js"),
    script!("tree.js"),
    script!("undelete.js"),
];

/// State shared by all requests.
#[derive(Clone)]
pub(crate) struct AppState {
    pub(crate) access: Arc<SessionAuth>,
    pub(crate) store: Arc<Store>,
    pub(crate) may_write: bool,
    /// Called after a URL has been used, with the secret for the next URL.
    pub(crate) announce: Arc<dyn Fn(&str) + Send + Sync>,
}

impl AppState {
    /// Returns the information that the page displays about the console.
    fn about(&self) -> Value {
        let endpoints = self.store.endpoint_names();
        let user = self.store.user_name();
        let may_write = self.may_write;
        let has_backup = self.store.backup.is_some();
        json!({
            "endpoints": endpoints,
            "user": user,
            "may_write": may_write,
            "has_backup": has_backup,
            "etcdctl": self.store.etcdctl,
        })
    }
}

pub(crate) fn router(shared: AppState) -> Router {
    let mut router = Router::new();
    for (path, content_type, content) in FILES {
        router = router.route(
            path,
            get(move || async move { ([(header::CONTENT_TYPE, content_type)], content) }),
        );
    }
    router
        .route(SESSION_PATH, post(session).layer(DefaultBodyLimit::max(SESSION_BYTES_MAX)))
        .route(
            "/api/keys",
            read_route(|store, level| async move { keys::children(&store, &level).await }),
        )
        .route(
            "/api/counts",
            read_route(|store, request| async move { keys::count(&store, &request).await }),
        )
        .route(
            "/api/value",
            read_route(|store, request| async move { value::show(&store, &request).await }),
        )
        .route(
            "/api/history",
            read_route(|store, request| async move { history::history(&store, &request).await }),
        )
        .route(
            "/api/difference",
            read_route(|store, request| async move { value::compare(&store, &request).await }),
        )
        .route(
            "/api/members",
            read_route(|store, Nothing {}| async move { Ok(cluster::members(&store).await) }),
        )
        .route(
            "/api/revisions",
            read_route(|store, key| async move { keys::revisions(&store, &key).await }),
        )
        .route(
            "/api/search",
            read_route(|store, text| async move { search::search(&store, &text).await }),
        )
        .route(
            "/api/moment",
            read_route(|store, time| async move { times::moment(&store, time).await }),
        )
        .route(
            "/api/times",
            read_route(|store, request| async move { times::times(&store, request).await }),
        )
        .route(
            "/api/lease",
            read_route(|store, id| async move { leases::lease(&store, &id).await }),
        )
        .route(
            "/api/locks",
            read_route(|store, name| async move { leases::locks(&store, name).await }),
        )
        .route(
            "/api/deleted",
            read_route(|store, request| async move {
                undelete::undelete(&store, &request, false).await
            }),
        )
        .route(
            "/api/deletion",
            read_route(|store, request| async move { deletion::find(&store, &request).await }),
        )
        .route(
            "/api/usage",
            read_route(|store, request| async move { space::sizes(&store, request).await }),
        )
        .route(
            "/api/quotas",
            read_route(|store, Nothing {}| async move { space::quotas(&store).await }),
        )
        .route(
            "/api/activity",
            read_route(|store, request| async move { activity::sample(&store, request).await }),
        )
        .route(
            "/api/leases",
            read_route(|store, Nothing {}| async move { leases::leases(&store).await }),
        )
        .route(
            "/api/users",
            read_route(|store, Nothing {}| async move { users::users(&store).await }),
        )
        .route(
            "/api/preview",
            read_route(|store, request| async move { change::preview(&store, &request).await }),
        )
        .route("/api/about", post(about))
        .route("/api/events", post(events))
        .route(
            "/api/change",
            write_route(|store, request| async move { change::change(&store, &request).await }),
        )
        .route(
            "/api/revoke",
            write_route(|store, id| async move { leases::revoke(&store, &id).await }),
        )
        .route(
            "/api/undelete",
            write_route(|store, request| async move {
                undelete::undelete(&store, &request, true).await
            }),
        )
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .layer(middleware::from_fn_with_state(shared.access.clone(), guard))
        .with_state(shared)
}

/// A request without parameters.
#[derive(Deserialize)]
struct Nothing {}

/// Builds a route that reads from the cluster.
fn read_route<Q, A, F>(
    handler: impl Fn(Arc<Store>, Q) -> F + Clone + Send + Sync + 'static,
) -> axum::routing::MethodRouter<AppState>
where
    Q: for<'de> Deserialize<'de> + Send + 'static,
    A: Serialize + 'static,
    F: Future<Output = Result<A, StoreError>> + Send,
{
    post(move |State(shared): State<AppState>, Json(request): Json<Q>| {
        let handler = handler(shared.store, request);
        async move { handler.await.map(Json) }
    })
}

/// Builds a route that writes to the cluster.
fn write_route<Q, A, F>(
    change: impl Fn(Arc<Store>, Q) -> F + Clone + Send + Sync + 'static,
) -> axum::routing::MethodRouter<AppState>
where
    Q: for<'de> Deserialize<'de> + Send + 'static,
    A: Serialize + 'static,
    F: Future<Output = Result<A, StoreError>> + Send,
{
    post(move |State(shared): State<AppState>, Json(request): Json<Q>| {
        let change = shared.may_write.then(|| change(shared.store, request));
        let refusal = StoreError::BadRequest("the console was started without --write");
        async move { change.ok_or(refusal)?.await.map(Json) }
    })
}

#[derive(Deserialize)]
struct Opened {
    secret: String,
}

async fn session(State(shared): State<AppState>, Json(opened): Json<Opened>) -> Response {
    match shared.access.exchange(&opened.secret) {
        Some(token) => {
            (shared.announce)(&shared.access.one_time_secret());
            Json(json!({ "token": token, "about": shared.about() })).into_response()
        }
        None => StatusCode::UNAUTHORIZED.into_response(),
    }
}

async fn about(State(shared): State<AppState>) -> Json<Value> {
    Json(shared.about())
}

async fn events(
    State(shared): State<AppState>,
    Json(watched): Json<live::Watched>,
) -> Result<Body, StoreError> {
    live::watch(&shared.store, &watched).await
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use aws_lc_rs::digest::{Context, SHA256};
    use data_encoding::HEXLOWER;

    /// The HTML must list every script, or the browser would discover and load them sequentially.
    #[test]
    fn html_lists_all_scripts() {
        let [(_, _, html), ..] = super::FILES;
        let scripts = super::FILES.iter().filter(|(_, kind, _)| *kind == super::SCRIPT);
        for (path, ..) in scripts {
            assert!(html.contains(&format!("\"{}\"", &path[1..])), "{path}");
        }
    }

    #[test]
    fn compiled_scripts_are_up_to_date() {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("page");
        let files = std::fs::read_dir(&page).unwrap().map(|entry| entry.unwrap().path());
        let mut sources: Vec<_> =
            files.filter(|path| path.extension().is_some_and(|end| end == "ts")).collect();
        sources.sort();
        let mut hash = Context::new(&SHA256);
        sources.iter().for_each(|path| hash.update(&std::fs::read(path).unwrap()));
        let hash = HEXLOWER.encode(hash.finish().as_ref());
        let compiled = std::fs::read_to_string(page.join("built/sources")).unwrap();
        assert_eq!(compiled.trim(), hash, "run `node compat-tests/console/build.mjs`");
    }
}
