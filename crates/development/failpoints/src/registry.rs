//! Stores the terms that tests have set for each failpoint.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::terms::{Action, Terms};
use crate::{Error, Failpoint};

pub(crate) struct Registry(Mutex<Settings>);

pub(crate) struct Settings(BTreeMap<Failpoint, Terms>);

impl Registry {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Settings(BTreeMap::new())))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Settings> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Settings {
    pub(crate) fn set(&mut self, name: &str, text: &str) -> Result<(), Error> {
        let failpoint = find(name)?;
        let terms = Terms::parse(text).ok_or_else(|| Error::Terms(text.to_owned()))?;
        self.0.insert(failpoint, terms);
        Ok(())
    }

    /// Sets the failpoints of a list such as `beforeCommit=panic;afterCommit=sleep(10)`.
    pub(crate) fn set_all(&mut self, list: &str) -> Result<(), Error> {
        list.split(';').filter(|item| !item.is_empty()).try_for_each(|item| {
            let (name, text) = item.split_once('=').ok_or_else(|| Error::Terms(item.to_owned()))?;
            self.set(name, text)
        })
    }

    pub(crate) fn remove(&mut self, name: &str) -> Result<(), Error> {
        self.0.remove(&find(name)?).map(drop).ok_or_else(|| Error::Disabled(name.to_owned()))
    }

    pub(crate) fn terms(&self, name: &str) -> Result<&Terms, Error> {
        self.0.get(&find(name)?).ok_or_else(|| Error::Disabled(name.to_owned()))
    }

    /// Returns one `name=terms` line for each failpoint, sorted by name.
    pub(crate) fn list(&self) -> String {
        let line = |failpoint: &Failpoint| {
            let text = self.0.get(failpoint).map_or("", |terms| &terms.text);
            format!("{}={text}\n", failpoint.name())
        };
        let mut lines: Vec<String> = Failpoint::ALL.iter().map(line).collect();
        lines.sort();
        lines.concat()
    }

    pub(crate) fn next_action(&mut self, failpoint: Failpoint) -> Option<Action> {
        self.0.get_mut(&failpoint)?.next_action()
    }
}

fn find(name: &str) -> Result<Failpoint, Error> {
    let found = Failpoint::ALL.iter().find(|failpoint| failpoint.name() == name);
    found.copied().ok_or_else(|| Error::Unknown(name.to_owned()))
}
