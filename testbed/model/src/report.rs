//! Runs the model checker and reports its results.
//!
//! The search is breadth-first, so the depth is that of the whole state space and a counterexample is a shortest one.

use std::collections::HashSet;
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::iter::successors;
use std::num::NonZeroUsize;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use stateright::{Checker, Expectation, Model};

use super::variants::Variant;

/// The result of exploring all states of one model within its bounds.
#[derive(Clone, Debug)]
pub struct Exploration {
    pub name: &'static str,
    pub bounds: String,
    pub states: usize,
    pub transitions: usize,
    pub depth: usize,
    pub took: Duration,
    pub properties: Vec<PropertyResult>,
}

/// The result for one property.
#[derive(Clone, Debug)]
pub struct PropertyResult {
    pub name: &'static str,
    pub holds: bool,
    /// It must hold in every state; otherwise one example is enough.
    pub always: bool,
}

/// The result for a variant with one rule disabled.
#[derive(Clone, Debug)]
pub struct VariantResult {
    pub instead: &'static str,
    pub breaks: &'static str,
    /// A shortest counterexample. `None` indicates a defect in the model.
    pub trace: Option<Vec<String>>,
}

pub fn explore<M>(name: &'static str, bounds: String, model: M) -> Exploration
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Hash + PartialEq + Send + Sync + 'static,
    M::Action: Clone + PartialEq,
{
    let start = Instant::now();
    let threads = available_parallelism().map_or(1, NonZeroUsize::get);
    let checker = model.checker().threads(threads).spawn_bfs().join();
    let found = checker.discoveries();
    let evaluate = |property: stateright::Property<M>| {
        let always = property.expectation == Expectation::Always;
        PropertyResult { name: property.name, holds: found.contains_key(property.name) != always, always }
    };
    Exploration {
        name,
        bounds,
        states: checker.unique_state_count(),
        transitions: checker.state_count(),
        depth: checker.max_depth(),
        took: start.elapsed(),
        properties: checker.model().properties().into_iter().map(evaluate).collect(),
    }
}

/// A state, with the index of its predecessor and the action that first reached it.
type Reached<M> = (<M as Model>::State, Option<(usize, <M as Model>::Action)>);

/// Finds a shortest counterexample. It does not use stateright's search, which continues for about 1,500 states after a
/// violation and reports the last one.
pub fn shortest<M>(variant: &Variant, model: M) -> VariantResult
where
    M: Model,
    M::State: Hash,
    M::Action: Clone + fmt::Display,
{
    let holds = model.property(variant.breaks).condition;
    let hasher = BuildHasherDefault::<DefaultHasher>::new();
    let mut reached: Vec<Reached<M>> = model.init_states().into_iter().map(|state| (state, None)).collect();
    let mut known: HashSet<u64> = reached.iter().map(|(state, _)| hasher.hash_one(state)).collect();
    let (mut at, mut actions) = (0, Vec::new());
    while at < reached.len() && holds(&model, &reached[at].0) {
        model.actions(&reached[at].0, &mut actions);
        for action in actions.drain(..) {
            let next = model.next_state(&reached[at].0, action.clone());
            if let Some(next) = next.filter(|next| known.insert(hasher.hash_one(next))) {
                reached.push((next, Some((at, action))));
            }
        }
        at += 1;
    }
    let trace = (at < reached.len()).then(|| {
        let steps = successors(reached[at].1.as_ref(), |(before, _)| reached[*before].1.as_ref());
        let mut trace: Vec<String> = steps.map(|(_, action)| action.to_string()).collect();
        trace.reverse();
        trace
    });
    VariantResult { instead: variant.instead, breaks: variant.breaks, trace }
}

impl Exploration {
    pub fn holds(&self) -> bool {
        self.properties.iter().all(|property| property.holds)
    }
}

impl fmt::Display for Exploration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Exploration { name, bounds, states, transitions, depth, .. } = self;
        let seconds = self.took.as_secs_f64();
        writeln!(f, "{name}: {bounds}")?;
        writeln!(f, "  {states} states, {transitions} transitions, depth {depth}, {seconds:.1} s")?;
        for property in &self.properties {
            let label = match (property.always, property.holds) {
                (true, true) => "always",
                (true, false) => "FAILS",
                (false, true) => "reached",
                (false, false) => "NEVER REACHED",
            };
            writeln!(f, "  {label:<9} {}", property.name)?;
        }
        Ok(())
    }
}

impl fmt::Display for VariantResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.trace {
            Some(run) => {
                writeln!(f, "{}\n  breaks    {}, in {} steps:", self.instead, self.breaks, run.len())?;
                run.iter().try_for_each(|step| writeln!(f, "            {step}"))
            }
            None => writeln!(f, "{}\n  NOTHING FAILS", self.instead),
        }
    }
}
