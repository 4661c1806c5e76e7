//! Ensures that an S3 listing is not cut short before its last page.
//!
//! `object_store` treats any response without a continuation token as the last page. However, a store that supports
//! only ListObjects v1 paginates with a marker. This module adds a token to such pages, and turns it into the marker of
//! the next request.

use std::error::Error;
use std::sync::{Arc, OnceLock, Weak};

use http::header::AUTHORIZATION;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3, AwsAuthorizer, AwsCredential};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest};
use quick_xml::escape::unescape;
use url::Url;

const TOKEN_PARAMETER: &str = "continuation-token";
const TOKEN_ELEMENT: &str = "NextContinuationToken";
/// Prefix of a synthetic continuation token that wraps a v1 marker.
const MARKER: &str = "etched-marker:";

fn invalid(cause: impl Into<Box<dyn Error + Send + Sync>>) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Decode, cause.into())
}

/// Re-signs a modified request. The reference is weak because the credential provider also holds an HTTP client.
#[derive(Debug, Clone, Default)]
pub(super) struct Signer(Arc<OnceLock<Weak<dyn CredentialProvider<Credential = AwsCredential>>>>);

impl Signer {
    pub(super) fn use_credentials(&self, store: &AmazonS3) {
        self.0.get_or_init(|| Arc::downgrade(store.credentials()));
    }

    async fn sign(&self, request: &mut HttpRequest) -> Result<(), HttpError> {
        let Some(provider) = self.0.get().and_then(Weak::upgrade) else { return Ok(()) };
        let Some(old) = request.headers_mut().remove(AUTHORIZATION) else { return Ok(()) };
        // The header contains `Credential=KEY/DATE/REGION/SERVICE/aws4_request`.
        let region = old.to_str().map_err(invalid)?.rsplit('/').nth(2).unwrap_or_default();
        let credential = provider.get_credential().await.map_err(invalid)?;
        AwsAuthorizer::new(&credential, "s3", region).try_authorize(request, None).map_err(invalid)
    }
}

/// An S3 request for one page of a listing.
pub(super) struct ListRequest {
    token: Option<String>,
}

impl ListRequest {
    /// Rewrites a request with a synthetic token to use the v1 marker. Returns `None` if it is not a list request.
    pub(super) async fn prepare(
        request: &mut HttpRequest,
        signer: &Signer,
    ) -> Result<Option<Self>, HttpError> {
        if !request.uri().query().unwrap_or_default().split('&').any(|pair| pair == "list-type=2") {
            return Ok(None);
        }
        let mut url = Url::parse(&request.uri().to_string()).map_err(invalid)?;
        let mut pairs: Vec<_> = url.query_pairs().into_owned().collect();
        let token =
            pairs.iter().find(|(name, _)| name == TOKEN_PARAMETER).map(|(_, token)| token.clone());
        if let Some(marker) = token.as_ref().and_then(|token| token.strip_prefix(MARKER)) {
            pairs.retain(|(name, _)| name != TOKEN_PARAMETER && name != "list-type");
            url.query_pairs_mut().clear().extend_pairs(pairs).append_pair("marker", marker);
            *request.uri_mut() = url.as_str().parse::<http::Uri>().map_err(invalid)?;
            signer.sign(request).await?;
        }
        Ok(Some(Self { token }))
    }

    /// Validates a page, and adds a synthetic continuation token if the page is truncated and has none.
    pub(super) fn checked_page(&self, page: Vec<u8>) -> Result<Vec<u8>, HttpError> {
        let mut page = String::from_utf8(page).map_err(invalid)?;
        // Object stores use different names for the root element, such as ListBucketResult and ListObjectsV2Output.
        let is_end =
            |tag: &str| tag.contains("List") && (tag.starts_with("</") || tag.contains("/>"));
        let Some(end) = page.rfind('<').filter(|at| is_end(&page[*at..])) else {
            return Err(invalid(
                last_text(&page, "Message")
                    .unwrap_or("the object store sent an incomplete listing"),
            ));
        };
        let is_truncated = last_text(&page, "IsTruncated")
            .is_some_and(|text| text.trim().eq_ignore_ascii_case("true"));
        if is_truncated && last_text(&page, TOKEN_ELEMENT).is_none() {
            let prefix =
                last_text(&page, "CommonPrefixes").and_then(|text| last_text(text, "Prefix"));
            let marker = last_text(&page, "NextMarker").or(last_text(&page, "Key").max(prefix));
            let marker = marker.ok_or_else(|| {
                invalid("the object store truncated a listing without naming the next page")
            })?;
            // The page may already contain an empty token element. Rename that element, because the token must occur
            // only once.
            let rows = page[..end]
                .replace(&format!("<{TOKEN_ELEMENT}"), "<Unused")
                .replace(&format!("</{TOKEN_ELEMENT}"), "</Unused");
            page = format!(
                "{rows}<{TOKEN_ELEMENT}>{MARKER}{marker}</{TOKEN_ELEMENT}>{}",
                &page[end..]
            );
        }
        let next = last_text(&page, TOKEN_ELEMENT).map(unescape).transpose().map_err(invalid)?;
        if next.is_some() && next.as_deref() == self.token.as_deref() {
            return Err(invalid("the object store sent the same page of a listing again"));
        }
        Ok(page.into_bytes())
    }
}

/// Returns the content of the last element with this name, without unescaping it. Returns `None` if the element is
/// missing or empty.
fn last_text<'x>(xml: &'x str, element: &str) -> Option<&'x str> {
    let (_, rest) = xml.rsplit_once(&format!("<{element}>"))?;
    Some(rest.split_once(&format!("</{element}>"))?.0).filter(|text| !text.is_empty())
}
