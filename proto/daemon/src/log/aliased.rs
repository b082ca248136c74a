//! Makes the log filter and the text format use the targets of [`super::targets`].

use std::collections::HashMap;
use std::fmt;
use std::sync::{LazyLock, Mutex, PoisonError};

use tracing::callsite::Identifier;
use tracing::field::FieldSet;
use tracing::metadata::{Kind, LevelFilter};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::Interest;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::fmt::format::{DefaultFields, Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent};
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{EnvFilter, Layer};

/// A filter or a format that sees each event's aliased target.
pub(super) struct Aliased<T>(pub(super) T);

/// Returns an event's metadata with its aliased target. `tracing` needs static metadata, so one copy is leaked for each call site.
pub(crate) fn metadata<'a>(own: &'a Metadata<'a>) -> &'a Metadata<'a> {
    static COPIES: LazyLock<Mutex<HashMap<Identifier, Option<&Metadata<'_>>>>> =
        LazyLock::new(Mutex::default);
    let mut copies = COPIES.lock().unwrap_or_else(PoisonError::into_inner);
    let copy = copies.entry(own.callsite()).or_insert_with(|| {
        let target = super::targets::alias(own.target())
            .filter(|_| own.is_event())?
            .leak();
        let names = Vec::from_iter(own.fields().iter().map(|field| field.name()));
        let fields = FieldSet::new(names.leak(), own.callsite());
        let (name, level) = (own.name(), *own.level());
        let copy = Metadata::new(name, target, level, None, None, None, fields, Kind::EVENT);
        Some(Box::leak(Box::new(copy)))
    });
    copy.unwrap_or(own)
}

impl<S: Subscriber> Layer<S> for Aliased<EnvFilter> {
    fn register_callsite(&self, own: &'static Metadata<'static>) -> Interest {
        Layer::<S>::register_callsite(&self.0, metadata(own))
    }

    fn enabled(&self, own: &Metadata<'_>, context: Context<'_, S>) -> bool {
        self.0.enabled(metadata(own), context)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.0.max_level_hint()
    }

    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        self.0.on_new_span(attributes, id, context);
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        self.0.on_record(id, values, context);
    }

    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        self.0.on_enter(id, context);
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        self.0.on_exit(id, context);
    }

    fn on_close(&self, id: Id, context: Context<'_, S>) {
        self.0.on_close(id, context);
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> FormatEvent<S, DefaultFields> for Aliased<Format> {
    fn format_event(
        &self,
        context: &FmtContext<'_, S, DefaultFields>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        let format = self.0.clone().with_ansi(writer.has_ansi_escapes());
        format.format_event(context, Writer::new(&mut line), event)?;
        // The target precedes the message and its fields.
        let own = event.metadata();
        writer.write_str(&line.replacen(own.target(), metadata(own).target(), 1))
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// Logs one event from a moved module and one from another module, and returns the output.
    fn output(filter: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .map_event_format(Aliased);
        let subscriber = tracing_subscriber::registry()
            .with(Aliased(EnvFilter::new(filter)))
            .with(text.with_writer(file.reopen().unwrap()));
        tracing::subscriber::with_default(subscriber, || {
            let _span = tracing::info_span!("work").entered();
            tracing::debug!(target: "daemon::log", key = 1, "moved daemon::log");
            tracing::debug!("unmoved");
        });
        std::fs::read_to_string(file.path()).unwrap()
    }

    #[test]
    fn filters_and_output_use_only_the_aliased_target() {
        for filter in [
            "service=debug",
            "warn,service::log=debug",
            "service::log[{key}]=debug",
        ] {
            let text = output(filter);
            assert!(
                text.ends_with(" DEBUG service::log: moved daemon::log key=1\n"),
                "{filter}: {text}"
            );
        }
        for filter in ["daemon=debug", "debug,service::log=off"] {
            let text = output(filter);
            assert!(
                text.ends_with("aliased::tests: unmoved\n") && text.lines().count() == 1,
                "{filter}: {text}"
            );
        }
        assert_eq!(output("[work]=debug").lines().count(), 2);
    }
}
