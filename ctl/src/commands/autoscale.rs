//! `ctl autoscale deployment web --min 2 --max 10 --cpu 80%`: creates a HorizontalPodAutoscaler.

use model::kinds::horizontal_pod_autoscaler::{RESOURCE, UTILIZATION};
use model::object;
use proto::v1::{
    CrossVersionObjectReference, HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, MetricSpec,
    MetricTarget, Object, ObjectMeta, Quantity, ResourceMetricSource,
};

use crate::cluster::Cluster;
use crate::create_options::CreateOptions;
use crate::error::CtlError;
use crate::output::Output;
use crate::target;

#[derive(clap::Args)]
pub(crate) struct AutoscaleArgs {
    /// Workload to scale, such as deployment/web
    #[arg(required = true, value_name = "KIND/NAME", num_args = 1..=2)]
    target: Vec<String>,
    /// Minimum number of replicas
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    min: Option<i32>,
    /// Maximum number of replicas
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    max: i32,
    /// Target CPU usage: a percentage of the request (80%) or an amount per pod (500m). Without any target, 80% is used
    #[arg(long, value_name = "AMOUNT")]
    cpu: Option<String>,
    /// Target memory usage: a percentage of the request (80%) or an amount per pod (1Gi)
    #[arg(long, value_name = "AMOUNT")]
    memory: Option<String>,
    /// Target CPU usage in percent of the request; an alternative to --cpu
    #[arg(long, value_name = "PERCENT", conflicts_with = "cpu", value_parser = clap::value_parser!(i32).range(1..))]
    cpu_percent: Option<i32>,
    /// Name of the autoscaler [default: the name of the workload]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    #[command(flatten)]
    made: CreateOptions,
}

/// Creates the autoscaler. Fails if it already exists.
pub(crate) async fn run(
    args: AutoscaleArgs,
    open: impl FnOnce() -> Result<Cluster, CtlError>,
    namespace: Option<&str>,
    out: &mut Output,
) -> Result<(), CtlError> {
    let object = args.build_autoscaler()?;
    args.made
        .create("autoscale", vec![object], open, namespace, out)
        .await?;
    Ok(())
}

impl AutoscaleArgs {
    fn build_autoscaler(&self) -> Result<Object, CtlError> {
        let scaled = target::parse_single(&self.target, "")?;
        let kind = target::parse_kind(&scaled.kind)?;
        let percent = self.cpu_percent.map(|percent| format!("{percent}%"));
        let wanted = [
            ("cpu", self.cpu.clone().or(percent)),
            ("memory", self.memory.clone()),
        ];
        let metrics = wanted
            .into_iter()
            .filter_map(|(name, amount)| Some(resource_metric(name, &amount?)));
        Ok(object::from(HorizontalPodAutoscaler {
            metadata: Some(ObjectMeta {
                name: self.name.clone().unwrap_or_else(|| scaled.name.clone()),
                ..ObjectMeta::default()
            }),
            spec: Some(HorizontalPodAutoscalerSpec {
                scale_target_ref: Some(CrossVersionObjectReference {
                    api_version: kind.api_version().to_owned(),
                    kind: kind.as_str().to_owned(),
                    name: scaled.name,
                }),
                min_replicas: self.min,
                max_replicas: self.max,
                metrics: metrics.collect(),
                ..HorizontalPodAutoscalerSpec::default()
            }),
            ..HorizontalPodAutoscaler::default()
        }))
    }
}

/// Builds a resource metric from a percentage or a quantity. The server validates the quantity.
fn resource_metric(name: &str, amount: &str) -> MetricSpec {
    let share = amount.strip_suffix('%').and_then(|percent| percent.parse().ok());
    let target = match share {
        Some(percent) => MetricTarget {
            r#type: UTILIZATION.to_owned(),
            average_utilization: percent,
            ..MetricTarget::default()
        },
        None => MetricTarget {
            r#type: "AverageValue".to_owned(),
            average_value: Some(Quantity {
                text: amount.to_owned(),
            }),
            ..MetricTarget::default()
        },
    };
    MetricSpec {
        r#type: RESOURCE.to_owned(),
        resource: Some(ResourceMetricSource {
            name: name.to_owned(),
            target: Some(target),
            ..ResourceMetricSource::default()
        }),
        ..MetricSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use model::{default, validate};

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        args: AutoscaleArgs,
    }

    fn build_and_validate(line: &str) -> (Vec<String>, HorizontalPodAutoscalerSpec) {
        let words = ["ctl"].into_iter().chain(line.split(' '));
        let mut object = TestCli::parse_from(words).args.build_autoscaler().unwrap();
        default::apply_defaults(&mut object);
        let wrong = validate::object(&object).into_iter().map(|error| error.path);
        let wrong = wrong.collect();
        let autoscaler: HorizontalPodAutoscaler = object::into(object).unwrap();
        (wrong, autoscaler.spec.unwrap())
    }

    #[test]
    fn flags_build_the_expected_autoscaler() {
        let (wrong, spec) =
            build_and_validate("deployment web --min 2 --max 10 --cpu-percent 70 --memory 1Gi");
        assert_eq!(wrong, Vec::<String>::new());
        assert_eq!(
            (spec.min_replicas, spec.max_replicas, spec.metrics.len()),
            (Some(2), 10, 2)
        );
        let (wrong, spec) = build_and_validate("sts/db --max 3");
        assert_eq!((wrong.len(), spec.metrics.len()), (0, 1));
        let (wrong, _) = build_and_validate("deploy/web --max 3 --cpu much");
        assert_eq!(wrong, ["spec.metrics[0].resource.target.averageValue"]);
        let (wrong, _) = build_and_validate("job/web --max 3");
        assert_eq!(wrong, ["spec.scaleTargetRef.kind"]);
    }
}
