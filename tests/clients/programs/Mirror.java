// A small operator that copies each ConfigMap with the label `mirror`. tests/scenarios/programs/fabric8.rs checks its log.

import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.api.model.ConfigMapBuilder;
import io.fabric8.kubernetes.api.model.authentication.SelfSubjectReview;
import io.fabric8.kubernetes.client.Config;
import io.fabric8.kubernetes.client.KubernetesClient;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.KubernetesClientException;
import io.fabric8.kubernetes.client.Watcher;
import io.fabric8.kubernetes.client.WatcherException;
import io.fabric8.kubernetes.client.informers.ResourceEventHandler;
import java.io.File;

public record Mirror(KubernetesClient client) implements Watcher<ConfigMap>, ResourceEventHandler<ConfigMap> {
    public static void main(String[] arguments) {
        try {
            run(new File(arguments[0]));
        } catch (Throwable error) {
            fail(error);
        }
    }

    static void run(File kubeconfig) throws InterruptedException {
        try (var client = new KubernetesClientBuilder().withConfig(Config.fromKubeconfig(kubeconfig)).build()) {
            System.out.println("kubeconfig: " + userName(client));
        }
        var client = new KubernetesClientBuilder().build();
        System.out.println("in-cluster: " + userName(client));
        try {
            client.configMaps().inNamespace("default").list();
        } catch (KubernetesClientException error) {
            System.out.println("other-namespace: " + error.getCode());
        }
        var mirror = new Mirror(client);
        client.configMaps().withLabel("mirror").inform(mirror);
        var watch = client.configMaps().withLabel("mirror").watch(mirror);
        System.out.println("transport: " + watch.getClass().getSimpleName());
        Thread.currentThread().join();
    }

    static String userName(KubernetesClient client) {
        return client.resource(new SelfSubjectReview()).create().getStatus().getUserInfo().getUsername();
    }

    static void log(String source, Action action, ConfigMap object) {
        System.out.println(source + ": " + object.getMetadata().getName() + " " + action + " " + object.getData().get("value"));
    }

    // The client's threads would keep the process running after an uncaught exception.
    static void fail(Throwable error) {
        error.printStackTrace();
        System.exit(1);
    }

    void copy(ConfigMap object) {
        var copy = new ConfigMapBuilder().withNewMetadata().withName(object.getMetadata().getName() + "-copy").endMetadata();
        try {
            client.resource(copy.withData(object.getData()).build()).serverSideApply();
        } catch (KubernetesClientException error) {
            fail(error);
        }
    }

    @Override
    public void eventReceived(Action action, ConfigMap object) {
        log("watch", action, object);
    }

    @Override
    public void onClose(WatcherException error) {
        fail(error);
    }

    @Override
    public void onAdd(ConfigMap object) {
        log("informer", Action.ADDED, object);
        copy(object);
    }

    @Override
    public void onUpdate(ConfigMap before, ConfigMap object) {
        log("informer", Action.MODIFIED, object);
        copy(object);
    }

    @Override
    public void onDelete(ConfigMap object, boolean isFinalStateUnknown) {
        log("informer", Action.DELETED, object);
    }
}
