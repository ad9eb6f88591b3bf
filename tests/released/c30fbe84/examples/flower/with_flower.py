"""Federated averaging of the digits."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp, strategy
from task import load_data, make_model, test, train
from torch.utils.data import DataLoader, Subset

PARTIES, ROUNDS = 5, 5
train_set, test_set = load_data()
client, server = ClientApp(), ServerApp()


@client.train()
def fit(message: Message, context: Context) -> Message:
    """Train one party."""
    model = make_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    own = Subset(train_set, range(context.node_config["partition-id"], len(train_set), PARTIES))
    loader = DataLoader(own, batch_size=32, shuffle=True)
    metrics = {"loss": train(model, loader, epochs=2), "num-examples": len(loader.dataset)}
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord(metrics)})
    return Message(content, reply_to=message)


@client.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    """Score the global model."""
    model = make_model().eval()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    own = Subset(test_set, range(context.node_config["partition-id"], len(test_set), PARTIES))
    loader = DataLoader(own, batch_size=32)
    loss, accuracy = test(model, loader)
    metrics = {"loss": loss, "accuracy": accuracy, "num-examples": len(loader.dataset)}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)


@server.main()
def main(grid: Grid, _context: Context) -> None:
    """Run the rounds."""
    strategy.FedAvg().start(grid, ArrayRecord(make_model().state_dict()), ROUNDS)
