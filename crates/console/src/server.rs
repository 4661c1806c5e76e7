//! The HTTP server of the page: its files, and one route for each question that the page asks.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router, middleware};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::access::{Access, SESSION, guard};
use crate::error::StoreError;
use crate::store::Store;
use crate::{
    change, cluster, history, keys, leases, live, search, times, undelete, usage, users, value,
};

/// Bytes of a request. A server takes 1.5 MiB by default, and JSON needs more for the same text.
const REQUEST_BYTES_MAX: usize = 16 << 20;
/// Bytes of a request without a token.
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
const FILES: [(&str, &str, &str); 25] = [
    ("/", HTML, include_str!("../page/index.html")),
    ("/page.css", CSS, include_str!("../page/page.css")),
    ("/icon.svg", SVG, include_str!("../page/icon.svg")),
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
    script!("text.js"),
    script!("time.js"),
    script!("tree.js"),
    script!("undelete.js"),
];

/// What all requests share.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) access: Arc<Access>,
    pub(crate) store: Arc<Store>,
    pub(crate) may_write: bool,
    /// Called after an address was used, with the secret of the next one.
    pub(crate) tell: Arc<dyn Fn(&str) + Send + Sync>,
}

impl Shared {
    /// What the page says about the console.
    fn about(&self) -> Value {
        let (endpoints, user) = (self.store.names(), self.store.user_name());
        let (may_write, has_backup) = (self.may_write, self.store.backup.is_some());
        json!({ "endpoints": endpoints, "user": user, "may_write": may_write, "has_backup": has_backup })
    }
}

pub(crate) fn router(shared: Shared) -> Router {
    let mut router = Router::new();
    for (path, content_type, content) in FILES {
        router = router.route(
            path,
            get(move || async move { ([(header::CONTENT_TYPE, content_type)], content) }),
        );
    }
    router
        .route(SESSION, post(session).layer(DefaultBodyLimit::max(SESSION_BYTES_MAX)))
        .route("/api/keys", ask(|store, level| async move { keys::children(&store, &level).await }))
        .route("/api/counts", ask(|store, asked| async move { keys::count(&store, &asked).await }))
        .route("/api/value", ask(|store, asked| async move { value::show(&store, &asked).await }))
        .route(
            "/api/history",
            ask(|store, asked| async move { history::history(&store, &asked).await }),
        )
        .route(
            "/api/difference",
            ask(|store, asked| async move { value::compare(&store, &asked).await }),
        )
        .route(
            "/api/members",
            ask(|store, Nothing {}| async move { Ok(cluster::members(&store).await) }),
        )
        .route(
            "/api/revisions",
            ask(|store, key| async move { keys::revisions(&store, &key).await }),
        )
        .route("/api/search", ask(|store, text| async move { search::search(&store, &text).await }))
        .route("/api/moment", ask(|store, time| async move { times::moment(&store, time).await }))
        .route("/api/times", ask(|store, asked| async move { times::times(&store, asked).await }))
        .route("/api/lease", ask(|store, id| async move { leases::lease(&store, &id).await }))
        .route("/api/locks", ask(|store, name| async move { leases::locks(&store, name).await }))
        .route(
            "/api/deleted",
            ask(|store, asked| async move { undelete::undelete(&store, &asked, false).await }),
        )
        .route("/api/usage", ask(|store, asked| async move { usage::usage(&store, asked).await }))
        .route("/api/leases", ask(|store, Nothing {}| async move { leases::leases(&store).await }))
        .route("/api/users", ask(|store, Nothing {}| async move { users::users(&store).await }))
        .route(
            "/api/preview",
            ask(|store, asked| async move { change::preview(&store, &asked).await }),
        )
        .route("/api/about", post(about))
        .route("/api/events", post(events))
        .route(
            "/api/change",
            write(|store, asked| async move { change::change(&store, &asked).await }),
        )
        .route("/api/revoke", write(|store, id| async move { leases::revoke(&store, &id).await }))
        .route(
            "/api/undelete",
            write(|store, asked| async move { undelete::undelete(&store, &asked, true).await }),
        )
        .layer(DefaultBodyLimit::max(REQUEST_BYTES_MAX))
        .layer(middleware::from_fn_with_state(shared.access.clone(), guard))
        .with_state(shared)
}

/// A request without parameters.
#[derive(Deserialize)]
struct Nothing {}

/// A route that reads something from the store.
fn ask<Q, A, F>(
    answer: impl Fn(Arc<Store>, Q) -> F + Clone + Send + Sync + 'static,
) -> axum::routing::MethodRouter<Shared>
where
    Q: for<'de> Deserialize<'de> + Send + 'static,
    A: Serialize + 'static,
    F: Future<Output = Result<A, StoreError>> + Send,
{
    post(move |State(shared): State<Shared>, Json(asked): Json<Q>| {
        let answer = answer(shared.store, asked);
        async move { answer.await.map(Json) }
    })
}

/// A route that changes the store.
fn write<Q, A, F>(
    change: impl Fn(Arc<Store>, Q) -> F + Clone + Send + Sync + 'static,
) -> axum::routing::MethodRouter<Shared>
where
    Q: for<'de> Deserialize<'de> + Send + 'static,
    A: Serialize + 'static,
    F: Future<Output = Result<A, StoreError>> + Send,
{
    post(move |State(shared): State<Shared>, Json(asked): Json<Q>| {
        let change = shared.may_write.then(|| change(shared.store, asked));
        let refusal = StoreError::BadRequest("the console was started without --write");
        async move { change.ok_or(refusal)?.await.map(Json) }
    })
}

#[derive(Deserialize)]
struct Opened {
    secret: String,
}

async fn session(State(shared): State<Shared>, Json(opened): Json<Opened>) -> Response {
    match shared.access.exchange(&opened.secret) {
        Some(token) => {
            (shared.tell)(&shared.access.unused());
            Json(json!({ "token": token, "about": shared.about() })).into_response()
        }
        None => StatusCode::UNAUTHORIZED.into_response(),
    }
}

async fn about(State(shared): State<Shared>) -> Json<Value> {
    Json(shared.about())
}

async fn events(
    State(shared): State<Shared>,
    Json(watched): Json<live::Watched>,
) -> Result<Body, StoreError> {
    live::watch(&shared.store, &watched).await
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use sha2::{Digest as _, Sha256};

    /// Otherwise the browser finds them one after the other.
    #[test]
    fn the_page_names_all_scripts() {
        let [(_, _, html), ..] = super::FILES;
        let scripts = super::FILES.iter().filter(|(_, kind, _)| *kind == super::SCRIPT);
        for (path, ..) in scripts {
            assert!(html.contains(&format!("\"{}\"", &path[1..])), "{path}");
        }
    }

    #[test]
    fn the_scripts_were_compiled_after_the_last_change() {
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("page");
        let files = std::fs::read_dir(&page).unwrap().map(|entry| entry.unwrap().path());
        let mut sources: Vec<_> =
            files.filter(|path| path.extension().is_some_and(|end| end == "ts")).collect();
        sources.sort();
        let mut hash = Sha256::new();
        sources.iter().for_each(|path| hash.update(std::fs::read(path).unwrap()));
        let hash: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
        let compiled = std::fs::read_to_string(page.join("built/sources")).unwrap();
        assert_eq!(compiled.trim(), hash, "run `node compat-tests/console/build.mjs`");
    }
}
